//! Tests registers in a ZooKeeper ensemble, for every kind of server.

use std::net::Ipv4Addr;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Session;
use lockstep_arbiter::{ArbiterError, Verdict};
use lockstep_testbed::ensemble::{Arbiters, Kind, Settings};
use lockstep_testbed::process::Process;
use lockstep_testbed::proxy::Proxy;
use zookeeper_client as zk;

use crate::kinds::quorum::Quorum;
use crate::kinds::{self, Place, VM, claim};

/// A new ensemble.
pub struct Ensemble {
    servers: Arbiters,
    /// The path of its registers.
    root: String,
    runtime: tokio::runtime::Handle,
    client: zk::Client,
}

/// The path of the registers in these tests. It does not exist at first.
pub const ROOT: &str = "/some/where";

impl Ensemble {
    /// A new ensemble with `count` servers.
    pub fn of(kind: Kind, count: usize) -> Self {
        Self::with(Arbiters::start(kind, count).unwrap())
    }

    /// Three of Debian's servers. Data from the others to the first one can be held back. Then it still answers with
    /// its old data.
    pub fn with_a_straggler() -> (Self, Vec<Proxy>) {
        let mut proxies = Vec::new();
        let detour = |port| {
            proxies.push(
                Proxy::new(Ipv4Addr::LOCALHOST.into(), (Ipv4Addr::LOCALHOST, port).into(), Duration::ZERO).unwrap(),
            );
            proxies.last().map(|proxy| proxy.address().port())
        };
        let settings = Settings { sync_limit: 60, ..Settings::default() };
        let servers = Arbiters::start_with(Kind::Debian, 3, settings, detour).unwrap();
        // The first server is not the first to be elected.
        assert_ne!(servers.leader().unwrap(), 0, "the straggler leads");
        (Self::with(servers), proxies)
    }

    fn with(servers: Arbiters) -> Self {
        let runtime = support::background();
        let client = runtime.block_on(zk::Client::connect(&servers.addresses())).unwrap();
        Ensemble { servers, root: ROOT.into(), runtime, client }
    }

    /// The expected path is written out here, because users look for it there.
    fn path(&self, vm: &str) -> String {
        let name = match vm {
            "a vm, 100 %" => "a%20vm,%20100%20%25",
            plain => plain,
        };
        format!("{}/vms/{name}/generation", self.root)
    }
}

impl Place for Ensemble {
    fn uri(&self) -> String {
        self.servers.uri(&self.root)
    }

    fn raw(&self, vm: &str) -> Option<Vec<u8>> {
        self.runtime.block_on(async {
            let session = Session { client: self.client.clone(), acls: zk::Acls::anyone_all() };
            session.barrier(&self.root).await.unwrap();
            match self.client.get_data(&self.path(vm)).await {
                Ok((bytes, _)) => Some(bytes),
                Err(zk::Error::NoNode) => None,
                Err(error) => panic!("{error}"),
            }
        })
    }

    fn put_raw(&self, vm: &str, bytes: &[u8]) {
        self.runtime.block_on(self.client.set_data(&self.path(vm), bytes, None)).unwrap();
    }
}

impl Quorum for Ensemble {
    fn move_to(&mut self, root: String) {
        self.root = root;
    }

    fn leader(&self) -> usize {
        self.servers.leader().unwrap()
    }

    fn follower(&self) -> usize {
        self.servers.follower().unwrap()
    }

    fn address(&self, index: usize) -> String {
        self.servers.address(index)
    }

    fn member(&mut self, index: usize) -> &mut Process {
        self.servers.member(index)
    }

    fn uri_beginning_with(&self, first: usize) -> String {
        self.servers.uri_beginning_with(first, &self.root)
    }

    fn serves(&mut self) {
        self.servers.serves().unwrap();
    }
}

/// A server that lags behind must not cause a wrong verdict: a winner is not told that it lost, and a loser is not told
/// that it won.
pub fn a_server_that_lags_behind_misleads_nobody() {
    let (ensemble, proxies) = Ensemble::with_a_straggler();
    let arbiter = kinds::open(&format!("zk://{}{ROOT}", ensemble.servers.address(1)));
    // A host that only knows the lagging server.
    let alone = kinds::open(&format!("zk://{}{ROOT}", ensemble.servers.address(0)));
    let won = |generation: u64, host| {
        let expected = (generation > 1).then(|| generation - 1);
        assert_eq!(arbiter.compare_and_set(VM, expected, &claim(generation, host)).unwrap(), Verdict::Won);
    };
    won(1, 1);
    for round in 0..2u64 {
        let known = 2 * round + 1;
        assert_eq!(alone.read(VM).unwrap(), Some(claim(known, 1)));
        let straggler = ensemble.runtime.block_on(zk::Client::connect(&ensemble.servers.address(0))).unwrap();
        proxies.iter().for_each(|proxy| proxy.link().hold_replies(true));
        won(known + 1, 2);
        won(known + 2, 1);
        let (old, _) = ensemble.runtime.block_on(straggler.get_data(&ensemble.path(VM))).unwrap();
        let old = String::from_utf8(old).unwrap();
        assert!(old.contains(&format!("generation {known}\n")), "it does not lag: {old}");
        let newest = claim(known + 2, 1);
        let before = (known > 1).then(|| known - 1);
        // A repetition of the newest claim, an old claim that was replaced, and a claim for the next generation.
        let again = || alone.compare_and_set(VM, Some(known + 1), &newest);
        let over = || alone.compare_and_set(VM, before, &claim(known, 1));
        let next = || alone.compare_and_set(VM, Some(known), &claim(known + 1, 3));
        for verdict in [again(), over(), next()] {
            let error = verdict.expect_err("a verdict of a server that lags");
            assert!(kinds::is_no_answer(&error), "{error}");
        }
        assert!(kinds::is_no_answer(&alone.read(VM).expect_err("the word of a server that lags")));
        proxies.iter().for_each(|proxy| proxy.link().hold_replies(false));
        assert_eq!(again().unwrap(), Verdict::Won, "the winner was told that it has lost");
        assert_eq!(over().unwrap(), Verdict::Lost(newest.clone()), "won what the register does not hold any more");
        assert_eq!(next().unwrap(), Verdict::Lost(newest.clone()));
        assert_eq!(alone.read(VM).unwrap(), Some(newest));
    }
}

pub fn whoever_lacks_the_password_is_told_so_and_changes_nothing(kind: Kind) {
    let ensemble = Ensemble::of(kind, 1);
    let open = |credentials: &str| kinds::open(&format!("zk://{credentials}{}/secret", ensemble.servers.addresses()));
    let owner = open("lock:s%40fe@");
    assert_eq!(owner.compare_and_set(VM, None, &claim(1, 1)).unwrap(), Verdict::Won);
    assert!(!owner.location().contains("fe"), "the password is shown: {}", owner.location());
    for stranger in [open(""), open("lock:guess@")] {
        for error in [stranger.read(VM).err(), stranger.compare_and_set(VM, Some(1), &claim(2, 2)).err()] {
            assert!(matches!(error, Some(ArbiterError::Denied { .. })), "{error:?}");
        }
        let other = stranger.compare_and_set("other", None, &claim(1, 2));
        assert!(matches!(other, Err(ArbiterError::Denied { .. })), "{other:?}");
    }
    assert_eq!(open("lock:s%40fe@").read(VM).unwrap(), Some(claim(1, 1)));
    // All nodes on the path belong to the user who created them.
    for path in ["/secret", "/secret/vms", "/secret/vms/a%20vm,%20100%20%25"] {
        let refused = ensemble.runtime.block_on(ensemble.client.get_acl(path));
        assert_eq!(refused.unwrap_err(), zk::Error::NoAuth, "{path}");
    }

    // A register that everybody may read.
    let public = kinds::open(&format!("zk://{}/public", ensemble.servers.addresses()));
    assert_eq!(public.compare_and_set("vm", None, &claim(1, 1)).unwrap(), Verdict::Won);
    public.check_writable("vm").unwrap();
    let read_only = zk::Acls::anyone_read();
    ensemble.runtime.block_on(ensemble.client.set_acl("/public/vms/vm/generation", &read_only, None)).unwrap();
    assert!(matches!(public.check_writable("vm"), Err(ArbiterError::Denied { .. })));
    assert_eq!(public.read("vm").unwrap(), Some(claim(1, 1)));
}

/// Defines all tests for one kind of server.
macro_rules! promises {
    ($kind:expr) => {
        #[test]
        fn registers_are_what_an_arbiter_promises() {
            quorum::registers_are_what_an_arbiter_promises(Ensemble::of($kind, 3));
        }

        #[test]
        fn one_dead_or_silent_follower_keeps_no_answer_away() {
            quorum::one_dead_or_silent_follower_keeps_no_answer_away(Ensemble::of($kind, 3));
        }

        #[test]
        fn a_dead_or_silent_leader_costs_an_election() {
            quorum::a_dead_or_silent_leader_costs_an_election(Ensemble::of($kind, 3));
        }

        #[test]
        fn without_a_majority_there_is_no_answer_and_nothing_is_won() {
            quorum::without_a_majority_there_is_no_answer_and_nothing_is_won(Ensemble::of($kind, 3));
        }

        #[test]
        fn whoever_lacks_the_password_is_told_so_and_changes_nothing() {
            zookeeper::whoever_lacks_the_password_is_told_so_and_changes_nothing($kind);
        }

        #[test]
        fn servers_that_are_not_there_are_named_and_found_when_they_come() {
            quorum::servers_that_are_not_there_are_named_and_found_when_they_come(Ensemble::of($kind, 1));
        }
    };
}
pub(crate) use promises;
