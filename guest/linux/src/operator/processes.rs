//! Lists the processes of a container, whose image need not have `ps`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use crate::container::Container;
use crate::memory::user;
use crate::process::{self, Process};
use crate::tty::{pty, terminal};
use crate::{accounts, clock, sched};

/// The most bytes of a command that are shown.
const COMMAND_MAX: usize = 1024;
const MILLISECOND_NS: u64 = 1_000_000;

fn command(process: &Process) -> String {
    let program = process.program.borrow();
    let words = program.arguments.iter().flat_map(|word| word.iter().copied().chain([b' '])).take(COMMAND_MAX);
    match user::text(&Vec::from_iter(words)).replace(char::is_control, "?").trim_end() {
        "" => format!("[{}]", user::text(&program.name).replace(char::is_control, "?")),
        words => words.into(),
    }
}

/// The answer to [`PROCESSES`](lockstep_abi::exec::pod::PROCESSES).
pub(super) fn list(container: &Container) -> String {
    let (users, namespace) =
        (accounts::table(&container.root, b"/etc/passwd").unwrap_or_default(), &container.namespace);
    sched::account();
    let now_ns = clock::now_ns();
    let line = |process: &Process| {
        let id = process.credentials.borrow().user.to_string();
        let name = users.iter().find(|line| line.get(2).is_some_and(|own| own == id.as_bytes()));
        let name = name.map(|line| user::text(&line[0])).filter(|name| !name.is_empty() && !name.contains(' '));
        let pty = terminal::of_session(process.session.get()).map(|terminal| pty::number(&terminal));
        let terminal = pty.map_or("?".into(), |pty| pty.map_or("console".into(), |number| format!("pts/{number}")));
        let used = process.usage.own.get();
        format!(
            "{} {} {} {} {} {terminal} {}\n",
            namespace.shown(process.id),
            namespace.shown(process.parent_id()),
            name.unwrap_or(if id == "0" { "root".into() } else { id }),
            now_ns.saturating_sub(process.started_ns) / MILLISECOND_NS,
            (used.user_ns + used.system_ns) / MILLISECOND_NS,
            command(process),
        )
    };
    let is_listed = |it: &Process| it.id != process::current().id && it.has_program();
    namespace.processes().iter().filter(|it| it.status.get().is_none() && is_listed(it)).map(|it| line(it)).collect()
}
