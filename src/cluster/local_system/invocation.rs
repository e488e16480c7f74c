//! How the user has called `lockstep compose`, so that the commands in messages reach the same project and cluster.

use std::fmt;
use std::sync::OnceLock;

use lockstep_arbiter::uri::ArbiterUri;

/// What the command line has said before its subcommand.
#[derive(Debug, Default)]
pub struct Invocation {
    /// The options that choose the project.
    pub options: Vec<String>,
    /// The arbiter, if other commands would not find it by themselves.
    pub arbiter: Option<String>,
    /// Whether a cluster is configured, and `--local` passes it by.
    pub bypasses_cluster: bool,
}

static CURRENT: OnceLock<Invocation> = OnceLock::new();

fn current() -> &'static Invocation {
    static NONE: Invocation = Invocation { options: Vec::new(), arbiter: None, bypasses_cluster: false };
    CURRENT.get().unwrap_or(&NONE)
}

fn quoted(word: &str) -> String {
    shlex::try_quote(word).unwrap_or(word.into()).into()
}

impl Invocation {
    /// Makes it that of this process. Only the first call has an effect.
    pub fn install(self) {
        let _ = CURRENT.set(self);
    }

    fn arbiter_option(&self) -> String {
        self.arbiter.iter().map(|arbiter| format!(" --arbiter {}", quoted(arbiter))).collect()
    }
}

/// The type of [`COMPOSE`].
pub struct Compose;

/// Displays as `lockstep compose`, with the options of this process.
pub const COMPOSE: Compose = Compose;

impl fmt::Display for Compose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let invocation = current();
        f.write_str("lockstep compose")?;
        invocation.options.iter().try_for_each(|word| write!(f, " {}", quoted(word)))?;
        f.write_str(&if invocation.bypasses_cluster { " --local".into() } else { invocation.arbiter_option() })
    }
}

/// The options of this process that choose the project. `docker compose` has them too.
pub fn project_options() -> &'static [String] {
    &current().options
}

/// `docker compose`, for the project of this process.
pub fn docker_compose() -> String {
    project_options().iter().fold("docker compose".into(), |command, word| format!("{command} {}", quoted(word)))
}

/// Another command of lockstep for the cluster of this process, which has this `arbiter`.
pub fn command(command: &str, name: &str, arbiter: &ArbiterUri) -> String {
    let (invocation, name) = (current(), quoted(name));
    match invocation.bypasses_cluster {
        true => format!("while `lockstep compose agent` runs, lockstep {command} {name} --arbiter {arbiter}"),
        false => format!("lockstep {command} {name}{}", invocation.arbiter_option()),
    }
}
