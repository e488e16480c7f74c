//! Tests when a commit waits for other clients.

use lockstep_inet::dialogues::{Dialogue, Dialogues, Wait};

/// A server with two clients.
struct Server {
    all: Dialogues,
    clients: [Dialogue; 2],
}

impl Server {
    fn new() -> Self {
        Server { all: Dialogues::NONE, clients: Default::default() }
    }

    fn reads(&mut self, client: usize) {
        self.all.on_request(&mut self.clients[client]);
    }

    fn answers(&mut self, client: usize) {
        self.all.on_answer(&mut self.clients[client]);
    }

    /// Two requests without a flush.
    fn converses(&mut self, client: usize) {
        for _ in 0..2 {
            self.reads(client);
            self.answers(client);
        }
    }

    /// Returns whether the thread has waited.
    fn commits(&mut self, thread: usize) -> bool {
        let waits = self.all.on_commit(thread).is_some();
        self.all.on_flush();
        waits
    }
}

#[test]
fn a_commit_waits_until_the_clients_are_back_or_gone() {
    let mut server = Server::new();
    (0..2).for_each(|client| server.converses(client));
    // An answer in two parts.
    server.answers(0);
    assert_eq!(server.all.on_commit(1), Some(Wait::Clients));
    server.reads(0);
    assert!(server.all.expects_request());
    server.all.on_end(&mut server.clients[1]);
    assert!(!server.all.expects_request());
}

#[test]
fn waits_become_rare_if_they_are_given_up() {
    let mut server = Server::new();
    let has_waited = |_: &usize| {
        server.converses(0);
        let has_waited = server.commits(1);
        server.all.judge_wait(false);
        server.commits(2);
        has_waited
    };
    assert!((5..30).contains(&(0..1000).filter(has_waited).count()));
}

#[test]
fn nobody_waits_if_each_request_is_a_commit() {
    let mut server = Server::new();
    for client in [0, 1, 1, 0, 1, 0, 0, 1] {
        server.reads(client);
        assert!(!server.commits(1 + client));
        server.answers(client);
    }
}

#[test]
fn a_lone_writer_does_not_wait_for_readers() {
    let mut server = Server::new();
    for _ in 0..10 {
        assert!(!server.commits(1));
        server.converses(1);
    }
}

#[test]
fn waits_become_rare_unless_other_commits_join_them() {
    let waits = |is_joined: bool| {
        let mut server = Server::new();
        let has_waited = |round: &usize| {
            server.converses(0);
            let has_waited = server.commits(1 + round % 2);
            // Behind a flush, no commit waits.
            assert!(!(is_joined && server.commits(3)));
            has_waited
        };
        (0..1000).filter(has_waited).count()
    };
    assert_eq!(waits(true), 1000);
    assert!((5..30).contains(&waits(false)));
}

#[test]
fn only_the_first_commit_after_a_sleep_lets_other_threads_answer() {
    let mut server = Server::new();
    server.all.on_sleep();
    assert_eq!(server.all.on_commit(1), Some(Wait::Threads));
    server.all.on_flush();
    assert!(!server.commits(2));
    server.all.on_sleep();
    assert!(!server.commits(2), "a lone writer keeps its turn");
}
