//! Reads the output of a VM from its console, which has the newest part while the guest runs.

use lockstep_cluster::state::consoles::Consoles;
use lockstep_hypervisor::console::client::{Client, ClientError, Options, What};
use lockstep_hypervisor::console::stored::Piece;
use lockstep_hypervisor::console_port::wire::Start;

/// A client that types nothing.
pub struct ConsoleOutput {
    client: Client,
    has_ended: bool,
}

impl ConsoleOutput {
    /// Attaches, and returns the last `lines` of the output so far.
    pub async fn attach(hosts: Consoles, lines: usize) -> anyhow::Result<(Self, Vec<Piece>)> {
        Self::attach_to(None, hosts, lines).await
    }

    /// Attaches, and returns the last `lines` of the output so far. With a `vm`, it attaches to no other.
    pub async fn attach_to(vm: Option<&str>, hosts: Consoles, lines: usize) -> anyhow::Result<(Self, Vec<Piece>)> {
        let (output, mut pieces) = Self::attach_at(vm, hosts, 0).await?;
        keep_last_lines(&mut pieces, lines);
        Ok((output, pieces))
    }

    /// Attaches, and returns the output so far that the console has from this position on.
    pub(crate) async fn attach_at(
        vm: Option<&str>,
        hosts: Consoles,
        position: u64,
    ) -> anyhow::Result<(Self, Vec<Piece>)> {
        let mut client =
            Client::start(vm, Options { hosts, start: Start::At(position), ..Options::new(Vec::<String>::new()) })?;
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

/// Removes all but the last lines. The last one need not be complete.
pub fn keep_last_lines(pieces: &mut Vec<Piece>, lines: usize) {
    if lines == 0 {
        return pieces.clear();
    }
    let bytes = pieces
        .iter()
        .enumerate()
        .rev()
        .flat_map(|(index, piece)| piece.bytes.iter().enumerate().rev().map(move |(at, byte)| (index, at, *byte)));
    let Some((index, at, _)) = bytes.skip(1).filter(|(.., byte)| *byte == b'\n').nth(lines - 1) else { return };
    pieces.drain(..index);
    pieces[0].bytes.drain(..=at);
    pieces[0].position += at as u64 + 1;
}
