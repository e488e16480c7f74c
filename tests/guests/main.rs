//! Tests of guests: the built-in one, unmodified Linux programs, and the same images on other machines.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod backends;
mod basics;
mod compose;
mod compose_data;
mod compose_directories;
mod compose_habits;
mod containers;
mod doctor;
mod exact;
mod fuzzer;
mod guest_cpuid;
mod guest_faults;
mod guest_runtime;
mod image;
mod last_words;
mod life_cycle;
mod linux;
mod linux_calls;
mod linux_files;
mod linux_memory;
mod linux_network;
mod linux_volume;
mod named_volumes;
mod neighbours;
mod networks;
mod pods;
mod processor;
mod programs;
mod pull;
mod qemu_boot;
mod qemu_disk;
mod qemu_net;
mod smoke;
mod stock_errors;
mod streams;
