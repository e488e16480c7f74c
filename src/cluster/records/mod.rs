//! The records that a cluster keeps in the ZooKeeper ensemble that is its arbiter (`zk://`).
//!
//! ```text
//! ROOT/vms/VM/generation       the VM's register (persistent; `lockstep_arbiter::zookeeper`)
//! ROOT/vms/VM/sides/HOST       a replica: a process that runs or protects the VM (ephemeral; a JSON record)
//! ROOT/vms/VM/events           the latest events of the VM (persistent; JSON; changed by compare-and-set)
//! ROOT/vms/VM/spec             what the VM's owner wants (persistent; JSON)
//! ROOT/vms/VM/placement        the hosts of its replicas (persistent; JSON; changed by compare-and-set)
//! ROOT/removed/generation      the generations that removed VMs have used up (persistent; `lockstep_arbiter::removed`)
//! ROOT/networks                the names of the networks between VMs (persistent; JSON; changed by compare-and-set)
//! ROOT/stop-timeouts           the time that each VM gets when its host shuts down (the same)
//! ROOT/directories             whose directory each of Compose's volumes keeps (the same)
//! ROOT/listings                what the Docker API shows of Compose's services (the same)
//! ROOT/attached-images         the images that guests have got since their boot (the same)
//! ROOT/links                   the networks that each host links to Docker's (the same)
//! ROOT/link-reports            what each of those hosts has observed, with its containers (the same)
//! ROOT/in-docker               the services that each project has left to Docker (the same)
//! ROOT/docker-hosts            the host of each of those (the same)
//! ROOT/interrupted             the services that an `up` has stopped for another one, and not started yet (the same)
//! ROOT/host-names              the host names that services have brought from Docker (the same)
//! ROOT/projects                the images that have each project's files (the same)
//! ROOT/notices                 hashes of the messages that `compose up` does not repeat (the same)
//! ROOT/known-hosts             the processor, release and labels that each member's agent had last (the same)
//! ROOT/notifications           where notifications go (the same)
//! ROOT/notified                what was sent there, and what is still to be sent (the same)
//! ROOT/notifiers/ID-SEQUENCE   the queue of the machines that can send them (ephemeral)
//! ROOT/schedules               the schedules of snapshots, with their credentials and progress (the same)
//! ROOT/backup-source           the ID that marks this cluster's backups in a repository (the same)
//! ROOT/snapshots               the snapshots of projects and VMs (the same)
//! ROOT/snapshot-settings/NAME  the specifications in one of them (persistent; JSON)
//! ROOT/project-locks/NAME      the command that changes a project (persistent; JSON), with `held` (ephemeral) below it
//! ROOT/hosts/HOST              a host whose agent runs (ephemeral; a JSON record)
//! ROOT/reservations/HOST       changes with every placement on a host, so that two agents cannot place there at once
//!                              without noticing (persistent)
//! ```
//!
//! Only the registers decide which host may run a VM. The other nodes give information, and say where replicas are to
//! be started. A missing, old or wrong record misleads its readers but harms no VM. If the ensemble accepts no records,
//! the pair runs on unaffected: [`publication`] is a separate task.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`paths`] | the paths of the tree above |
//! | `documents` | the records of hosts and replicas |
//! | [`placement`] | the hosts of a VM's replicas |
//! | [`history`] | the events of a VM |
//! | `table` | reads and changes a record with one row for each VM or volume |
//! | [`attached_images`] | the images that guests have got since their boot |
//! | `host_names` | the host names that services have brought from Docker |
//! | `listings` | the labels, networks and ports of Compose's services |
//! | `notifications` | the settings of `cluster notify` |
//! | [`project_lock`] | lets one command at a time change a project |
//! | [`publication`] | keeps a record in the ensemble while its process runs |
//! | [`replica_entry`] | does so for a primary or a standby |

pub mod attached_images;
mod documents;
pub mod history;
pub mod host_names;
pub mod listings;
#[cfg(feature = "full")]
pub mod notifications;
pub mod paths;
pub mod placement;
pub mod project_lock;
pub mod publication;
pub mod replica_entry;
pub mod table;

pub use self::documents::{Failure, GuestEnd, Host, Record, Replica};
