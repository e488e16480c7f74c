//! Keeps `up` from booting a service only because an earlier release has stored it in another form.

pub(super) mod files_in_memory;
mod ignored_keys;
mod seeds;
