//! Serves a [hold of the guest's disk writes](crate::control::hold).

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::{ConnectionError, ControlHandler};
use crate::console_port::wire::{Answer, Reader, ServerMessage};
use crate::control::hold::TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

async fn answer(writer: &mut (impl AsyncWrite + Unpin), refusal: Option<String>) -> Result<(), ConnectionError> {
    let mut out = Vec::new();
    ServerMessage::Answer(Answer { accepted: refusal.is_none(), text: refusal.unwrap_or_default() }).encode(&mut out);
    Ok(writer.write_all(&out).await?)
}

/// Answers at the beginning and at the end of the hold.
pub(super) async fn serve(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
    control: &dyn ControlHandler,
) -> Result<(), ConnectionError> {
    let writes = match control.hold_writes() {
        Ok(writes) => writes,
        Err(error) => return answer(writer, Some(error.to_string())).await,
    };
    let held = async {
        while !writes.is_quiescent() {
            sleep(POLL_INTERVAL).await;
        }
        answer(writer, None).await?;
        reader.client_message().await?;
        Ok::<_, ConnectionError>((!writes.is_quiescent()).then(|| "its host has lost the disk".to_owned()))
    };
    let refusal = timeout(TIMEOUT, held).await.unwrap_or_else(|_| Ok(Some("the hold has timed out".into())))?;
    drop(writes);
    answer(writer, refusal).await
}
