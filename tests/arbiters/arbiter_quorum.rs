//! Tests registers on several servers: Debian's ZooKeeper, Debian's etcd and lockstep's own arbiters, three of each.
//!
//! At most one claimant wins a generation, whatever fails in between. One dead or silent server does not prevent an
//! answer. Without a majority there is no answer, and no claim is won.

mod debians_zookeeper {
    use lockstep_testbed::ensemble::Kind;

    use crate::kinds::quorum;
    use crate::kinds::zookeeper::{self, Ensemble};

    zookeeper::promises!(Kind::Debian);

    #[test]
    fn a_server_that_lags_behind_misleads_nobody() {
        zookeeper::a_server_that_lags_behind_misleads_nobody();
    }
}

mod our_own_arbiters {
    use lockstep_testbed::ensemble::Kind;

    use crate::kinds::quorum;
    use crate::kinds::zookeeper::{self, Ensemble};

    zookeeper::promises!(Kind::Lockstep);
}
