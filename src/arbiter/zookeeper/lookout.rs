//! Chooses the arbiters with which a process keeps a session with a short time-out.
//!
//! Such a session costs both ends several wake-ups a second. One is enough if its arbiter runs on this host: no other
//! host's death ends it. Otherwise there is one with each arbiter, so that the next one is open when it is needed.

use std::sync::Arc;

use lockstep_os::task;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::ServerSession;
use crate::ensemble::Server;

type Links = Vec<Arc<ServerSession>>;

/// Keeps the right ones of the `servers` linked, as long as the result is. `changes` tells of opened and lost sessions.
pub(super) fn start(
    io: &Handle,
    mut servers: watch::Receiver<Links>,
    mut changes: watch::Receiver<()>,
    link: impl Fn(String) -> Arc<ServerSession> + Send + 'static,
) -> watch::Receiver<Links> {
    let (links, chosen) = watch::channel(Links::new());
    io.spawn(task::any(async move {
        loop {
            links.send_if_modified(|links| {
                let wanted = choose(&servers.borrow_and_update(), links);
                relink(links, wanted, &link)
            });
            tokio::select! {
                Ok(()) = servers.changed() => {}
                Ok(()) = changes.changed() => {}
                () = links.closed() => return,
            }
        }
    }));
    chosen
}

/// The addresses of the `servers` that should be linked, if these `links` exist.
fn choose<S: Server>(servers: &[Arc<S>], links: &[Arc<S>]) -> Vec<String> {
    let addresses = || servers.iter().map(|server| server.address().to_owned());
    let is_enough = |address: &String| {
        links.iter().any(|link| link.address() == address && link.is_near() && link.health().borrow().is_ok())
    };
    addresses().find(is_enough).map_or_else(|| addresses().collect(), |near| vec![near])
}

/// Makes `links` those to the `wanted` addresses, and keeps the ones that exist. Returns whether they have changed.
pub(super) fn relink(links: &mut Links, wanted: Vec<String>, link: impl Fn(String) -> Arc<ServerSession>) -> bool {
    let differs = links.iter().map(|link| link.address()).ne(&wanted);
    let kept = |address: &String| links.iter().find(|link| link.address() == address).cloned();
    *links = wanted.into_iter().map(|address| kept(&address).unwrap_or_else(|| link(address))).collect();
    differs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ensemble::{Health, Silence};

    struct Known(&'static str, Health);

    impl Server for Known {
        fn address(&self) -> &str {
            self.0
        }

        fn health(&self) -> watch::Receiver<Health> {
            watch::channel(self.1.clone()).1
        }

        fn is_near(&self) -> bool {
            self.0 == "near"
        }
    }

    #[test]
    fn only_a_near_arbiter_that_serves_and_is_a_member_replaces_the_others() {
        let all = |near: Health| [Known("a", Ok(())), Known("near", near), Known("c", Ok(()))].map(Arc::new);
        let servers = all(Ok(()));
        assert_eq!(choose(&servers, &[]), ["a", "near", "c"]);
        assert_eq!(choose(&servers, &all(Ok(()))), ["near"]);
        assert_eq!(choose(&servers, &all(Err(Silence::Lost))), ["a", "near", "c"]);
        assert_eq!(choose(&servers[..1], &all(Ok(()))), ["a"]);
    }
}
