//! Tests of the program in a shell and on a terminal, and of its documentation, packages and scripts.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod bench;
mod beside;
mod celery;
mod clones;
mod cluster;
mod command_line;
mod compose;
mod compose_builds;
mod console {
    pub mod cluster;
}
mod console_bad_input;
mod console_cli;
mod console_input;
mod console_wire;
mod damaged_images;
mod damaged_records;
mod divergence;
mod documentation;
mod dokuwiki;
mod features;
mod first_up;
mod gitea;
mod guides;
mod health;
mod home;
mod hosts;
mod hung_kernel;
mod idle_cluster;
mod kernel_layers;
mod layers;
mod limits;
mod lost_folder;
mod manual;
mod moving;
mod notifications;
mod old_images;
mod packaging;
mod power_failures;
mod predictions;
mod project_lock;
mod recovery;
mod reference;
mod requests;
mod secrets;
mod sick_hosts;
mod slow_link;
mod space;
mod systemd;
mod terminal;
mod test_tools;
mod verdicts;
mod versions;
mod visitors;
mod web_page;
mod wordpress;
