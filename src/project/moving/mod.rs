//! Moves a project in from Docker, and out again. At any time, a record says which of the two has the current data.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `courier` | the process that does so where Docker keeps its data |
//! | `containers` | checks, stops and resumes Docker's containers |
//! | `places` | which of Docker's volumes and directories belongs to which volume |
//! | `images` | takes the images, and finds those that are to go back |
//! | `record` | how far a move has come |
//! | `session` | what both directions begin with |
//! | `sources`, `inflow` | find and copy the data that move in |
//! | `outflow`, `room` | copy those that move out, and check that they fit |
//! | `arrival`, `departure` | what the steps of `up --from-docker` and of `down --to-docker` do in Docker |
//! | `changes` | which services an `up` moves, in either direction |

mod arrival;
mod changes;
mod containers;
mod courier;
mod departure;
mod files;
mod images;
mod inflow;
mod outflow;
mod places;
mod record;
mod room;
mod session;
mod sources;

pub(crate) use arrival::Inbound;
pub(crate) use changes::Moving;
pub(crate) use containers::print_restoring_commands;
pub use courier::serve as serve_as_courier;
pub(crate) use departure::{Outbound, release, resume};
