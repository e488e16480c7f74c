//! Carries the orders to [relay](lockstep_store::machine_log::relay) entries, beside the protocol's messages. An order is
//! a frame of the kind `Hello` with the count 2.

use lockstep_machine::log::frame::{self, FrameKind};

use super::{ChannelError, Connection};

pub(super) const ORDER: u32 = 2;

impl Connection {
    /// Queues an order, which [`arrived`](Self::arrived) sends. The peer must have the feature.
    pub(in crate::host) fn send_order(&mut self, order: &[u8]) -> Result<(), ChannelError> {
        self.outbox.extend_from_slice(&frame::header(FrameKind::Hello, 0, ORDER, [order, &[]])?);
        self.outbox.extend_from_slice(order);
        Ok(())
    }

    /// The orders that came before the [last message](Self::next_message).
    pub(in crate::host) fn take_orders(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.orders)
    }
}
