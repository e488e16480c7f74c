//! Logs the attachment of an image that [both hosts have open](crate::host::images), and answers the operator.
//! Also tells the agents which images the guest has detached.

use std::time::{Duration, Instant};

use lockstep_image::roots::RootId;
use lockstep_machine::machine::interface::Control;
use lockstep_replication::common::Replica;
use lockstep_replication::phase::Phase;

use super::Driver;
use crate::host::HostError;
use crate::host::control::Reply;
use crate::host::images::{Opened, is_steady};
use crate::status::AttachedImages;

/// How often the driver looks whether the machine has the image.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long it looks. The guest may be stalled, or may have detached the image at once.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An attachment whose operator waits.
pub(super) struct Attaching {
    opened: Opened,
    reply: Reply,
    since: Instant,
    /// Once the machine has the image: a number after that of its entry.
    logged_below: Option<u64>,
}

/// A moment by which the guest had detached all images that it no longer has.
pub(super) struct Detached {
    /// The number of the next entry then.
    entry: u64,
    /// Whether the machine log needs a snapshot after it, so that a restore can do without those images.
    is_snapshot_due: bool,
}

impl Driver<'_> {
    /// Brings the images in this host's terms and status up to date.
    pub(super) fn follow_detachments(&mut self) {
        let (Some(guest), None) = (&self.host.guest, &self.role.attaching) else { return };
        let images = Vec::from_iter(guest.pages.attachments().images().map(RootId::from));
        let (before, entry) =
            (std::mem::replace(&mut self.host.terms.images, images), self.role.recording.outgoing.next());
        let images = &self.host.terms.images;
        let has_lost = before.iter().any(|image| !images.contains(image));
        let last = self.role.detached.take().filter(|_| !has_lost);
        // The host before this one may not have made its snapshot.
        let is_snapshot_due = has_lost || !images.is_empty();
        let detached = self.role.detached.insert(last.unwrap_or(Detached { entry, is_snapshot_due }));
        // Only its entry tells that a snapshot is later than the detachment.
        if let Some(snapshots) = self.role.snapshots.as_ref().filter(|_| entry > detached.entry)
            && std::mem::take(&mut detached.is_snapshot_due)
        {
            snapshots.request();
        }
        if *images != before || detached.entry == entry {
            self.show_images();
        }
    }

    fn show_images(&self) {
        let images = self.host.terms.images.clone();
        let attached = self.role.detached.as_ref().map(|it| AttachedImages { images, since_entry: it.entry });
        self.host.control.update(|status| status.description.attached = attached);
    }

    pub(super) fn begin_attachment(&mut self, opened: Opened, reply: Reply) {
        let is_same_pair = is_steady(self.protocol.phase()) && self.protocol.common().generation == opened.generation;
        let vm = self.host.vm().filter(|_| is_same_pair && self.role.coordinator.accepts_operations());
        let Some(vm) = vm else { return reply.refuse("its standby or its roles are changing".into()) };
        if self.role.attaching.is_some() {
            return reply.refuse("another image is being attached".into());
        }
        let id = opened.image.id();
        match vm.pages.attachments().place(&vm.boot, id) {
            Err(error) => return reply.refuse(error.to_string()),
            Ok(None) => {}
            Ok(Some(_)) => {
                self.host.terms.images.push(id.into());
                self.show_images();
                vm.events.control(Control::Attach(id));
            }
        }
        self.role.attaching = Some(Attaching { opened, reply, since: Instant::now(), logged_below: None });
    }

    /// Answers the operator once the machine has the image, and its backup has the entry.
    pub(super) fn follow_attachment(&mut self) -> Result<(), HostError> {
        self.on_logged()?;
        let Some(mut attaching) = self.role.attaching.take() else { return Ok(()) };
        // An operator who gets no answer asks again.
        let Some(vm) = self.host.vm() else { return Ok(()) };
        let Some(below) = attaching.logged_below else {
            if vm.pages.attachments().has(attaching.opened.image.id()) {
                attaching.logged_below = Some(self.role.recording.outgoing.next());
            }
            self.role.attaching = (attaching.since.elapsed() < TIMEOUT).then_some(attaching);
            return Ok(());
        };
        match self.protocol.phase() {
            Phase::Protected if self.protocol.acked() < below => self.role.attaching = Some(attaching),
            Phase::Protected | Phase::Unprotected => attaching.reply.accept("the image is attached".into()),
            _ => attaching.reply.refuse("its standby or its roles are changing".into()),
        }
        Ok(())
    }
}
