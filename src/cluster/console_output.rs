//! Reads the output of a VM that no agents manage from its console, which has the newest part while the guest runs.

use lockstep_hypervisor::console::client::{Client, ClientError, Options, What};
use lockstep_hypervisor::console::stored::Piece;

use crate::locate::Consoles;
use crate::logs::keep_last_lines;

/// A client that types nothing.
pub struct ConsoleOutput {
    client: Client,
    has_ended: bool,
}

impl ConsoleOutput {
    /// Attaches, and returns the last `lines` of the output so far.
    pub async fn attach(hosts: Consoles, lines: usize) -> anyhow::Result<(Self, Vec<Piece>)> {
        let mut client = Client::start(Options { hosts, ..Options::new(Vec::<String>::new()) })?;
        let (mut position, end) = loop {
            match client.next().await.ok_or(ClientError::Closed)?.what {
                What::Attached { position, end, .. } => break (position, end),
                What::Failed(error) => return Err(error.into()),
                _ => {}
            }
        };
        let (mut output, mut pieces) = (ConsoleOutput { client, has_ended: false }, Vec::new());
        while position < end
            && let Some(piece) = output.next().await?
        {
            position = piece.end();
            pieces.push(piece);
        }
        keep_last_lines(&mut pieces, lines);
        Ok((output, pieces))
    }

    /// Waits for more output, across failovers. `None`: the guest has ended.
    pub async fn next(&mut self) -> anyhow::Result<Option<Piece>> {
        while !self.has_ended {
            match self.client.next().await.ok_or(ClientError::Closed)?.what {
                What::Output { position, bytes } => {
                    return Ok(Some(Piece { boot: 0, position, stream: self.client.stream(), bytes }));
                }
                What::Ended(_) => self.has_ended = true,
                What::Failed(error) => return Err(error.into()),
                _ => {}
            }
        }
        Ok(None)
    }
}
