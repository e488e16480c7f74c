//! Keeps `up` from booting a service only because an earlier release has stored it in another form.

mod ignored_keys;
mod seeds;
