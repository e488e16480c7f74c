//! The primary's part in the [relaying](lockstep_store::machine_log::relay) of bulk entries by its backup.

use lockstep_replication::ReleaseOn;
use lockstep_replication::common::Replica;
use lockstep_replication::phase::Phase;
use lockstep_store::machine_log::relay::Orders;

use super::Driver;

impl Driver<'_> {
    /// Lets the machine log's writer use the backup, as long as that gets the entries, and outputs wait for it anyway.
    pub(super) fn offer_relay(&mut self) {
        if self.protocol.phase() != Phase::Protected || self.host.takes_checkpoints() {
            self.role.orders = None;
        } else if self.role.orders.is_none()
            && let Some(log) = self.host.machine_log.as_ref().filter(|log| log.release_on() != ReleaseOn::Quorum)
        {
            self.role.orders = log.written().map(|log| log.relay_from(self.protocol.common().entries));
        }
    }

    pub(super) fn on_order(&mut self, order: &[u8]) {
        self.broken |= self.host.connection.as_mut().is_some_and(|connection| connection.send_order(order).is_err());
    }
}

/// Waits for the writer's next order; forever without a writer.
pub(super) async fn next_order(orders: &mut Option<Orders>) -> Vec<u8> {
    if let Some(orders) = orders
        && let Some(order) = orders.recv().await
    {
        return order;
    }
    std::future::pending().await
}
