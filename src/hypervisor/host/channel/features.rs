//! The exchange of [features](lockstep_transport::features) between replicas.
//!
//! If a backup's hello asks for it, the primary announces its features, and the backup answers with its own. Only then
//! does the primary handle the hello. An announcement is a frame of the kind `Hello` with the count 1. Its first line
//! has the features, and its second the [terms](crate::host::terms) as JSON.

use lockstep_machine::log::frame::{self, FrameKind};
use lockstep_machine::machine::root_image;
use lockstep_replication::message::{Envelope, Message};
use lockstep_transport::features::{Feature, Features};

use super::{ChannelError, Connection, MAX_HELLO_BYTES, decode, now};

const ANNOUNCEMENT: u32 = 1;

impl Connection {
    /// Whether the peer, whose hello has arrived, lacks a feature that every replica of release 0.8 has.
    pub(in crate::host) fn is_peer_outdated(&self) -> bool {
        !self.features.has(Feature::LOG_RELAY)
    }

    /// Whether the peer has announced this feature.
    pub(in crate::host) fn peer_has(&self, feature: Feature) -> bool {
        self.features.has(feature)
    }

    fn announce(&mut self) -> Result<(), ChannelError> {
        let terms = serde_json::to_string(&self.terms).expect("strings and flags can be written");
        let text = format!("{}\n{terms}", Features::from(Feature::OF_REPLICAS));
        self.outbox.extend(frame::header(FrameKind::Hello, 0, ANNOUNCEMENT, [text.as_bytes(), &[]])?);
        self.outbox.extend(text.as_bytes());
        now(|context| self.flush(context))
    }

    /// Takes the peer's announcement out of the inbox, if it is there. Heartbeats may precede it.
    fn extract_announcement(&mut self) -> Result<bool, ChannelError> {
        let mut at = self.used;
        while let Some((frame, length)) = frame::parse(&self.inbox[at..self.filled])? {
            if (frame.kind, frame.count) == (FrameKind::Hello, ANNOUNCEMENT) {
                let text = String::from_utf8_lossy(frame.payload);
                let mut lines = text.lines();
                self.features = Features::parse(lines.next().unwrap_or_default());
                self.peer_terms = lines.next().and_then(|line| serde_json::from_str(line).ok());
                self.inbox.copy_within(at + length..self.filled, at);
                self.filled -= length;
                return Ok(true);
            }
            at += length;
        }
        Ok(false)
    }

    /// The primary's part. The backup's hello is in the inbox.
    pub(super) async fn exchange_features(mut self) -> Result<Self, ChannelError> {
        let first = decode(&self.inbox[self.used..self.filled]);
        if matches!(first, Ok(Some((Envelope { message: Message::Hello(hello), .. }, _))) if hello.asks_for_features())
        {
            self.announce()?;
            while !self.extract_announcement()? {
                if self.filled > MAX_HELLO_BYTES {
                    return Err(ChannelError::Closed);
                }
                self.arrived().await?;
            }
        }
        Ok(self)
    }

    /// The backup's part. An announcement comes before all messages.
    pub(super) fn take_announcement(&mut self) -> Result<(), ChannelError> {
        let is_at_start = self.traffic.received == (self.filled - self.used) as u64;
        if !is_at_start || !self.extract_announcement()? {
            return Ok(());
        }
        let images = Vec::from_iter(self.peer_terms.iter().flat_map(|terms| &terms.images).map(|&id| id.into()));
        // Without an answer, the primary takes no notice of this connection.
        if images.iter().all(|&id| root_image::is_open(id)) {
            self.announce()
        } else {
            Err(ChannelError::LacksImages(images))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lockstep_replication::message::{Hello, Role};
    use lockstep_replication::{Identity, Settings};
    use lockstep_transport::Service;

    use super::super::Listener;
    use super::*;

    #[tokio::test]
    async fn features_go_only_to_a_backup_that_asks_for_them() {
        for asks in [true, false] {
            let mut listener =
                Listener::new(lockstep_transport::Listener::bind("127.0.0.1:0", Service::Channel).await.unwrap());
            let address = listener.local_addr().unwrap().to_string();
            let stream = lockstep_transport::connect(address, Service::Channel, Duration::from_secs(60)).await;
            let mut backup = Connection::new(stream.unwrap());
            let mut hello =
                Hello::new(Role::Backup, &Identity::new("vm", 1, "b", "cpu").unwrap(), &Settings::default());
            if asks {
                hello.ask_for_features();
            }
            let heartbeat = Message::Heartbeat { sent_at: 1, guest_clock_ns: 0, released: 0 };
            let sent = [Message::Hello(hello.into()), heartbeat].map(|message| Envelope { generation: 0, message });
            sent.iter().for_each(|envelope| backup.send(envelope).unwrap());
            let terms = Default::default();
            let mut primary = tokio::select! {
                accepted = listener.accept(&terms) => accepted,
                message = receive(&mut backup) => panic!("{message:?}"),
            };
            assert_eq!([receive(&mut primary).await, receive(&mut primary).await], sent);
            assert_eq!(primary.traffic().sent > 0, asks);
            assert_eq!([primary, backup].map(|side| side.is_peer_outdated()), [!asks; 2]);
        }
    }

    async fn receive(connection: &mut Connection) -> Envelope {
        loop {
            match connection.next_message().unwrap() {
                Some(envelope) => return envelope,
                None => _ = connection.arrived().await.unwrap(),
            }
        }
    }
}
