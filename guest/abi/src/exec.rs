//! The messages between a guest's kernel and the clients of `lockstep exec` and `lockstep cp`. They travel through the
//! [second streams](crate::streams::HAS_EXEC).
//!
//! The two ends have all state, as with TCP, and hosts only pass messages on. In each direction, the [numbered](Kind)
//! messages of a session count from 0. Their sender keeps them until they are acknowledged, and sends them again when
//! the client has a new connection. Their receiver drops those that are not the next one.

/// The most bytes of a message's payload.
pub const PAYLOAD_MAX: usize = 32 << 10;
/// A sender sends no further numbered message while this many bytes of them, with headers, are not acknowledged.
pub const WINDOW: usize = 256 << 10;
/// The most bytes of all [`Kind::Setup`] messages of a session.
pub const SETUP_MAX: usize = 1 << 20;
/// The most sessions of a guest.
pub const SESSIONS_MAX: usize = 64;

/// What a message is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// From a client that has never had an answer, as the first message of a connection. Like the next two, it has
    /// [`Settings`].
    Open,
    /// From any other client, as the first message of a connection.
    Resume,
    /// From a client: it is still there.
    Alive,
    /// From a client: it leaves. The guest hangs up, and answers [`Unknown`](Kind::Unknown).
    HangUp,
    /// From the guest: only an acknowledgement.
    Ack,
    /// From the guest: it has no such session.
    Unknown,
    /// From the guest: it has too many sessions, or no memory for another.
    Busy,
    /// From a client, numbered: the next bytes of the [fields](field).
    Setup,
    /// From a client, numbered: start the process.
    Start,
    /// From a client, numbered: bytes of standard input.
    Input,
    /// From a client, numbered: the end of standard input.
    End,
    /// From the guest, numbered: bytes of standard output, or of the terminal.
    Output,
    /// From the guest, numbered: bytes of standard error.
    Error,
    /// From the guest, numbered: what the kernel could not do. An error number (u32, or 0), then a text.
    Failed,
    /// From the guest, numbered and last: the exit status, as a shell shows it (one byte).
    Exit,
}

impl Kind {
    const ALL: [Kind; 15] = {
        use Kind::*;
        [Open, Resume, Alive, HangUp, Ack, Unknown, Busy, Setup, Start, Input, End, Output, Error, Failed, Exit]
    };
}

/// What precedes a message's payload. All numbers are little endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// A random number that the client has chosen.
    pub session: u64,
    /// The number of a numbered message.
    pub number: u64,
    /// How many numbered messages of the other side the sender has passed on.
    pub acknowledged: u64,
    /// What it is.
    pub kind: Kind,
    /// Bytes of its payload.
    pub length: usize,
}

fn word(bytes: &[u8], index: usize) -> u64 {
    u64::from_le_bytes(bytes.as_chunks().0[index])
}

fn words<const BYTES: usize>(words: &[u64]) -> [u8; BYTES] {
    core::array::from_fn(|at| words[at / 8].to_le_bytes()[at % 8])
}

impl Header {
    /// Its size in bytes.
    pub const BYTES: usize = 32;

    /// Its encoding.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        words(&[self.session, self.number, self.acknowledged, self.kind as u64 | (self.length as u64) << 32])
    }

    /// Decodes it. `None`: its kind is unknown, or its payload too long.
    pub fn parse(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let [session, number, acknowledged, last] = [0, 1, 2, 3].map(|index| word(bytes, index));
        let (kind, length) = (*Kind::ALL.get(last as u32 as usize)?, (last >> 32) as usize);
        (length <= PAYLOAD_MAX).then_some(Header { session, number, acknowledged, kind, length })
    }

    /// Takes the first message off `bytes`, and returns it with its header. `None`: there is no whole and valid one.
    pub fn split_off<'a>(bytes: &mut &'a [u8]) -> Option<(Self, &'a [u8])> {
        let header = Self::parse(bytes.first_chunk()?)?;
        Some((header, bytes.split_off(..Self::BYTES + header.length)?))
    }
}

/// What a client repeats for as long as it is there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Rows and columns of its terminal.
    pub window: [u16; 2],
    /// The guest hangs up when it has run for this many seconds without a message of the client.
    pub patience_s: u32,
}

impl Settings {
    /// Its encoding.
    pub fn to_bytes(self) -> [u8; 8] {
        words(&[u64::from(self.window[0]) | u64::from(self.window[1]) << 16 | u64::from(self.patience_s) << 32])
    }

    /// Decodes it.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let word = u64::from_le_bytes(*bytes.first_chunk()?);
        Some(Settings { window: [word as u16, (word >> 16) as u16], patience_s: (word >> 32) as u32 })
    }
}

/// What to run is a list of fields. Each is one of these letters, a value, and a zero.
pub mod field {
    /// The program, and then its next argument.
    pub const ARGUMENT: u8 = b'a';
    /// `NAME=VALUE`, in addition to the environment of the first program.
    pub const VARIABLE: u8 = b'e';
    /// `USER` or `USER:GROUP`, instead of those of the first program.
    pub const USER: u8 = b'u';
    /// The working directory, instead of that of the first program.
    pub const DIRECTORY: u8 = b'w';
    /// No value: the standard streams are a terminal.
    pub const TERMINAL: u8 = b't';
    /// Instead of a program: the kernel writes the [tree](super::tree) at this path to standard output.
    pub const READ: u8 = b'r';
    /// No value: if that path is a symbolic link, the tree is that of its target.
    pub const FOLLOW: u8 = b'l';
    /// Instead of a program: the kernel [places](super::tree::place) the tree from standard input at this path.
    pub const WRITE: u8 = b'c';
    /// In a guest with several containers: the name of the one that is meant, instead of the first.
    pub const CONTAINER: u8 = b'n';
    /// No value: the program is the first process of a new container, with the settings and the volumes of that one.
    pub const NEW_CONTAINER: u8 = b'f';
    /// Instead of a program: an [order](super::pod) for that container.
    pub const ORDER: u8 = b'o';
    /// No value: the tree that is read may have hard links and extended attributes.
    #[doc(hidden)]
    pub const EXTENDED: u8 = b'x';
}

/// The orders for a guest with several containers. Each is answered on standard output, with a line for the
/// [`Status`](pod::Status) of each container.
#[doc(hidden)]
pub mod pod {
    use core::fmt;

    use crate::streams::Health;

    /// Changes nothing.
    pub const LIST: &str = "list";
    /// Starts a container unless it runs, and waits until its program is loaded or has failed.
    pub const START: &str = "start";
    /// Sends the stop signal, and waits for the end. The argument has the nanoseconds until the container is killed.
    pub const STOP: &str = "stop";
    /// Stops a container in the same way, and starts it again. New connections to its ports wait meanwhile.
    pub const RESTART: &str = "restart";
    /// Gives a container other settings and files, or adds it. One that is to run restarts with them. The arguments are
    /// that of [`STOP`], the digest of an [attached image](crate::attached_image) in hexadecimal, and the container's words
    /// of a command line. It changes nothing if the container has their `version=` already.
    pub const DEFINE: &str = "define";
    /// Gives a container the `restart=` of the second argument.
    pub const POLICY: &str = "policy";
    /// Stops a container as [`STOP`] does, and deletes it.
    pub const REMOVE: &str = "remove";
    /// Answers with a line for each container that has a `version=`, and with no status: its name, a space, and that.
    pub const VERSIONS: &str = "versions";
    /// Sends the signal whose number is the argument.
    pub const SIGNAL: &str = "signal";
    /// Makes all changes of the volumes durable.
    pub const SYNC: &str = "sync";
    /// The argument of [`SYNC`] when the power is about to be cut. Containers are killed first, and their layers saved.
    pub const LAST_SYNC: u64 = 1;
    /// Answers with some of the files that a container would lose at its end, one on each line, and with no status.
    pub const UNSAVED: &str = "unsaved";
    /// Answers with a line for each process of a container, and with no status. Single spaces separate its number, that
    /// of its parent, its user, its age and its processor time in milliseconds, its terminal or `?`, and its command.
    pub const PROCESSES: &str = "processes";
    /// Answers with one line about a container, and with no status. Single spaces separate the guest's clock and the
    /// container's processor time in nanoseconds, the bytes of its processes' memory, the number of its threads, and
    /// the bytes that it has read from the disk and written to it.
    pub const USAGE: &str = "usage";
    /// Runs the program of the other fields without streams, and answers as soon as it is loaded. It is an order, so that
    /// an earlier kernel refuses it.
    pub const DETACH: &str = "detach";
    /// What is between a container's name and each line of its output.
    pub const SEPARATOR: &str = " | ";

    /// Where a container is in its life.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum Phase {
        /// It has not been started since the boot.
        #[default]
        Created,
        /// It waits for another one, or its program is being loaded.
        Starting,
        /// Its program runs.
        Running,
        /// It has ended, and its policy starts it again.
        Restarting,
        /// It has ended.
        Exited,
    }

    /// The state of a container.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Status<Name> {
        /// Its name, which has no space.
        pub name: Name,
        /// See the type.
        pub phase: Phase,
        /// The status of its last end, as a shell shows it.
        pub exit_status: u8,
        /// How often it has ended since it was ordered to start, or since it has last run for long.
        pub ends_in_a_row: u32,
        /// The result of its health check, while it runs.
        pub health: Option<Health>,
        /// A port that it could not get, and the container that has it.
        pub conflict: Option<(u16, Name)>,
    }

    impl<Name: fmt::Display> fmt::Display for Status<Name> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            let Status { name, phase, exit_status, ends_in_a_row, health, conflict } = self;
            write!(f, "{name} {} {exit_status} {ends_in_a_row} {}", *phase as u8, health.map_or(0, |it| it as u8))?;
            conflict.iter().try_for_each(|(port, other)| write!(f, " {port} {other}"))
        }
    }

    impl<'a, Name: From<&'a str>> Status<Name> {
        /// Reads a line.
        pub fn parse(line: &'a str) -> Option<Self> {
            use Phase::*;
            let mut words = line.split(' ');
            let name = words.next()?.into();
            let mut number = || words.next()?.parse::<u32>().ok();
            let phase = *[Created, Starting, Running, Restarting, Exited].get(number()? as usize)?;
            let (exit_status, ends_in_a_row, health) = (number()?.try_into().ok()?, number()?, number()?);
            let health =
                [Health::Starting, Health::Healthy, Health::Unhealthy].into_iter().find(|&is| is as u32 == health);
            let conflict = number().and_then(|port| port.try_into().ok()).zip(words.next().map(Name::from));
            Some(Status { name, phase, exit_status, ends_in_a_row, health, conflict })
        }
    }
}

/// A file or a directory with all that is in it, as a stream of bytes. Each file is a [`Head`](tree::Head), its name,
/// and the target of a symbolic link. A regular file's contents follow in pieces: a length (u32) and as many bytes,
/// until a length of 0. A directory's files follow it, until a head with the mode 0.
pub mod tree {
    use super::{word, words};

    /// The most directories above a file.
    pub const DEPTH_MAX: usize = 256;
    /// The most bytes of a piece.
    pub const PIECE_MAX: usize = 64 << 10;
    /// The mode of a head that stands for an extended attribute of the next file. Its target is the value.
    #[doc(hidden)]
    pub const ATTRIBUTE: u32 = 1;
    /// The type of a hard link. Its target is the path of an earlier regular file, from the tree's first directory.
    #[doc(hidden)]
    pub const HARD_LINK: u32 = 0o110000;
    /// The maximum size of the names and values of one file's extended attributes.
    #[doc(hidden)]
    pub const ATTRIBUTES_MAX: usize = 256 << 10;

    /// The attributes of a file.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Head {
        /// Type and permissions, as in `stat`.
        pub mode: u32,
        /// Its owner.
        pub user: u32,
        /// Its group.
        pub group: u32,
        /// Bytes of its name, which is one part of a path. A first directory without a name stands for its contents.
        pub name_bytes: u8,
        /// Bytes of a link's target.
        pub target_bytes: u16,
        /// Whether a directory that exists keeps its attributes.
        pub is_implied: bool,
        /// When it was modified, in nanoseconds since 1970 UTC.
        pub modified_ns: u64,
    }

    impl Head {
        /// Its size in bytes.
        pub const BYTES: usize = 24;

        /// Its encoding.
        pub fn to_bytes(self) -> [u8; Self::BYTES] {
            let pair = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
            let rest =
                u32::from(self.name_bytes) | u32::from(self.is_implied) << 8 | u32::from(self.target_bytes) << 16;
            words(&[pair(self.mode, self.user), pair(self.group, rest), self.modified_ns])
        }

        /// Decodes it.
        pub fn parse(bytes: &[u8; Self::BYTES]) -> Self {
            let [first, second, modified_ns] = [0, 1, 2].map(|index| word(bytes, index));
            Head {
                mode: first as u32,
                user: (first >> 32) as u32,
                group: second as u32,
                name_bytes: (second >> 32) as u8,
                is_implied: second >> 40 & 1 != 0,
                target_bytes: (second >> 48) as u16,
                modified_ns,
            }
        }
    }

    /// Whether a name is that of a file in a directory, and cannot lead elsewhere.
    pub fn is_name(name: &[u8]) -> bool {
        !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
    }

    /// What there is at a copy's destination, after symbolic links.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Existing {
        /// Nothing.
        Nothing,
        /// A directory.
        Directory,
        /// A regular file.
        File,
        /// A device, a pipe or a socket.
        Special,
    }

    /// Where the first file of a tree goes.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Place {
        /// It becomes the destination.
        At,
        /// Into the destination, under its name. If it has none, its files go there.
        Inside,
    }

    /// The rules of `docker cp`. An error says what is wrong with the destination.
    pub fn place(is_directory: bool, destination: &[u8], existing: Existing) -> Result<Place, &'static str> {
        match existing {
            Existing::Directory => Ok(Place::Inside),
            Existing::Special => Err("is neither a directory nor a regular file"),
            Existing::File if is_directory => Err("is a file, so a directory cannot be copied to it"),
            Existing::Nothing if !is_directory && destination.ends_with(b"/") => Err("is no directory that exists"),
            Existing::File | Existing::Nothing => Ok(Place::At),
        }
    }
}
