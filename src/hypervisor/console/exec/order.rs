//! Gives an [order](lockstep_abi::exec::pod) to a guest's kernel.

use std::time::Duration;

use lockstep_abi::exec::field;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::client::{ExecError, Output, Process, Wishes};

/// How long an order waits for a host after it has lost one.
const HOST_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_ANSWER_BYTES: usize = 1 << 20;

/// Why an order was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    /// The guest has not taken it in time.
    #[error("it may be paused")]
    Silent,
    /// The guest cannot be reached.
    #[error(transparent)]
    Exec(#[from] ExecError),
    /// The kernel refuses it, with this text and this exit status.
    #[error("{0}")]
    Refused(String, Option<u8>),
}

/// An order.
#[derive(Clone, Copy, Debug, Default)]
pub struct Order<'a> {
    /// What to do.
    pub verb: &'a str,
    /// The container. Empty: the first one.
    pub container: &'a str,
    /// Its argument.
    pub argument: u64,
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Order<'_> {
    /// Returns the answer of the guest of `vm` at these console ports. It must take the order `within` this time.
    pub async fn give(
        self,
        vm: Option<&str>,
        hosts: watch::Receiver<Vec<String>>,
        within: Duration,
    ) -> Result<String, OrderError> {
        self.give_with(&[], vm, hosts, within).await
    }

    /// The same for an order with `more` arguments.
    pub async fn give_with(
        self,
        more: &[&str],
        vm: Option<&str>,
        hosts: watch::Receiver<Vec<String>>,
        within: Duration,
    ) -> Result<String, OrderError> {
        let (argument, (_wish, wishes)) = (self.argument.to_string(), watch::channel(Wishes::default()));
        let mut fields = vec![(field::ORDER, self.verb.as_bytes()), (field::ARGUMENT, argument.as_bytes())];
        fields.extend(more.iter().map(|argument| (field::ARGUMENT, argument.as_bytes())));
        fields.extend((!self.container.is_empty()).then_some((field::CONTAINER, self.container.as_bytes())));
        let Process { mut output, mut is_open, task, .. } = Process::start(vm, hosts, fields, wishes, HOST_TIMEOUT)?;
        let _abort = AbortOnDrop(task.abort_handle());
        if timeout(within, is_open.changed()).await.is_err() {
            return Err(OrderError::Silent);
        }
        let (mut answer, mut failure, mut status) = (Vec::new(), None, None);
        while let Some(next) = output.recv().await {
            match next {
                Output::Bytes(_, bytes) if answer.len() < MAX_ANSWER_BYTES => answer.extend(bytes),
                Output::Failed(text) => failure = Some(text),
                Output::Exit(code) => status = Some(code),
                Output::Bytes(..) => {}
            }
        }
        task.await.map_err(|_| ExecError::Forgotten)??;
        failure
            .map_or_else(|| Ok(String::from_utf8_lossy(&answer).into()), |text| Err(OrderError::Refused(text, status)))
    }
}
