//! Links the Docker networks of a host to lockstep's networks of the same names. `docs/internals/links.md` has the design.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `tables` | which networks are linked, and what each host reports |
//! | `orders` | links and unlinks them, and waits for a host |
//! | `engine` | the agent's client of the Docker Engine |
//! | `stand_ins` | the containers that the VMs are to have there |
//! | `members` | the other containers, and their addresses |
//! | `keeper` | keeps all that equal to the records |

#[cfg(feature = "full")]
mod engine;
#[cfg(feature = "full")]
mod keeper;
#[cfg(feature = "full")]
mod members;
pub mod orders;
#[cfg(feature = "full")]
mod stand_ins;
pub mod tables;

#[cfg(feature = "full")]
pub(crate) use self::engine::or_empty;
#[cfg(feature = "full")]
pub use self::keeper::keep;

/// The only engine that an agent talks to. No record can choose another.
#[cfg(feature = "full")]
pub const ENGINE_SOCKET: &str = "/run/docker.sock";
/// Marks a stand-in, with its name.
pub const STAND_IN_LABEL: &str = "lockstep.stand-in";
/// The label with which Docker Compose names a container's project.
pub const PROJECT_LABEL: &str = "com.docker.compose.project";
/// The label with which Docker Compose names a container's service.
#[cfg(feature = "full")]
pub const SERVICE_LABEL: &str = "com.docker.compose.service";

/// What a stand-in is called while another container has its name.
#[cfg(feature = "full")]
pub fn second_name(name: &str) -> String {
    format!("{name}.stand-in")
}
