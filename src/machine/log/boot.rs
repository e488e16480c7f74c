//! Encodes and decodes boot records, the payload of boot frames in files and on the logging channel.
//!
//! The encoding is bincode: a boot is read only once, and copying the image takes most of the time. Sizes are limited,
//! because the bytes can come from outside.

use super::frame::FrameKind;
use crate::machine::Revision;
use crate::machine::snapshot::Boot;
use bincode::Decode;
use bincode::config::{Configuration, Fixint, LittleEndian, standard};

/// Why a boot record cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// bincode cannot encode it.
    #[error("the boot record cannot be encoded")]
    Encode(#[source] bincode::error::EncodeError),
    /// More bytes than a boot frame holds.
    #[error("the boot record has {0} bytes (at most {max}): the guest's image is too large", max = max_bytes())]
    TooLarge(usize),
    /// The bytes are not a valid boot record.
    #[error("invalid boot record")]
    Decode(#[source] bincode::error::DecodeError),
    /// There are more bytes after the boot record.
    #[error("{0} bytes behind the boot record")]
    Trailing(usize),
}

/// Bytes that a boot frame's payload needs for other data: on the logging channel, a token comes before the boot.
const RESERVED: usize = 8;

fn max_bytes() -> usize {
    FrameKind::Boot.max_payload() - RESERVED
}

/// The encoding: little endian, integers and lengths in full width.
const CONFIG: Configuration<LittleEndian, Fixint> = standard().with_fixed_int_encoding();

/// The payload of a boot frame for `boot`.
pub fn encode_boot(boot: &Boot) -> Result<Vec<u8>, BootError> {
    let bytes = bincode::encode_to_vec(boot, CONFIG).map_err(BootError::Encode)?;
    if bytes.len() > max_bytes() { Err(BootError::TooLarge(bytes.len())) } else { Ok(bytes) }
}

/// Decodes a boot record, which must fill all of `bytes`. Allocates at most 128 KiB or sixteen times their length.
pub fn decode_boot(bytes: &[u8]) -> Result<Boot, BootError> {
    decode(bytes)
}

/// The same for the boot record that this revision of the machine wrote.
pub(super) fn decode_stored_boot(revision: Revision, bytes: &[u8]) -> Result<Boot, BootError> {
    match revision {
        Revision::V3 => {
            let (name, memory_bytes, command_line, boot_time_ns, net, disk, cpuid, image) = decode(bytes)?;
            Ok(Boot { name, memory_bytes, command_line, boot_time_ns, net, disk, root: None, cpuid, image })
        }
        Revision::V4 | Revision::V5 | Revision::V6 => decode(bytes),
    }
}

fn decode<T: Decode<()>>(bytes: &[u8]) -> Result<T, BootError> {
    // bincode's limit is the only protection from allocating whatever length false data claims. It is a type parameter,
    // and counts slightly more than the encoded bytes (list elements at their size in memory). So this picks the
    // smallest of a few limits that valid data cannot reach.
    let decoded = match bytes.len() {
        length if length > max_bytes() => return Err(BootError::TooLarge(length)),
        0..0x1_0000 => bincode::decode_from_slice(bytes, CONFIG.with_limit::<0x2_0000>()),
        0x1_0000..0x8_0000 => bincode::decode_from_slice(bytes, CONFIG.with_limit::<0x10_0000>()),
        0x8_0000..0x40_0000 => bincode::decode_from_slice(bytes, CONFIG.with_limit::<0x80_0000>()),
        0x40_0000..0x200_0000 => bincode::decode_from_slice(bytes, CONFIG.with_limit::<0x400_0000>()),
        0x200_0000.. => bincode::decode_from_slice(bytes, CONFIG.with_limit::<0x600_0000>()),
    };
    let (boot, consumed) = decoded.map_err(BootError::Decode)?;
    if consumed < bytes.len() { Err(BootError::Trailing(bytes.len() - consumed)) } else { Ok(boot) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::machine::snapshot::CpuidLeaf;

    /// A boot with an image of `image_bytes`.
    pub fn boot(image_bytes: usize) -> Boot {
        let leaf = |leaf| CpuidLeaf { leaf, subleaf: (leaf % 2 == 0).then_some(leaf), registers: [leaf; 4] };
        Boot {
            name: "vm".into(),
            memory_bytes: 64 << 20,
            command_line: "shell".into(),
            boot_time_ns: 1_700_000_000_000_000_000,
            net: None,
            disk: None,
            root: None,
            cpuid: (0..100).map(leaf).collect(),
            image: (0..image_bytes).map(|i| i as u8).collect(),
        }
    }

    #[test]
    fn boots_of_every_size_class_come_back() {
        for image_bytes in
            [0, 0xf000, 0x1_0000, 0x7_f000, 0x8_0000, 0x3f_f000, 0x40_0000, 0x1ff_f000, 0x200_0000, 0x3ff_f000]
        {
            let boot = boot(image_bytes);
            assert_eq!(decode_boot(&encode_boot(&boot).unwrap()).unwrap(), boot);
        }
    }

    #[test]
    fn cut_long_lying_and_oversized_boots_are_refused_by_name() {
        let mut bytes = encode_boot(&boot(5)).unwrap();
        assert!(matches!(decode_boot(&bytes[..bytes.len() - 1]), Err(BootError::Decode(_))));
        bytes.push(0);
        assert!(matches!(decode_boot(&bytes), Err(BootError::Trailing(1))));
        bytes[..8].copy_from_slice(&(1u64 << 40).to_le_bytes());
        assert!(matches!(decode_boot(&bytes), Err(BootError::Decode(bincode::error::DecodeError::LimitExceeded))));
        assert!(matches!(encode_boot(&boot(64 << 20)), Err(BootError::TooLarge(_))));
        assert!(matches!(decode_boot(&vec![0; (64 << 20) + 1]), Err(BootError::TooLarge(_))));
    }
}
