//! Tests the chain protocol: the real state machines in a simulated world, and under a model checker.

mod disk;
mod handovers;
mod history;
mod links;
mod liveness;
mod model;
mod network;
mod old_disks;
mod power;
mod requests;
mod schedules;
mod sick_disks;
mod sick_parts;
mod world;
