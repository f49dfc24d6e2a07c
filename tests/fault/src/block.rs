//! Blocks whose content names the block and the write that made it, in every word.

use spline_harness::nbd::{Connection, Kind, Sender};

/// Bytes of a block.
pub const BYTES: usize = 4096;

/// The content of write number `version` to block `block`. Version 0 is a block that was never
/// written.
pub fn fill(block: u64, version: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(BYTES);
    if version == 0 {
        out.resize(BYTES, 0);
        return out;
    }
    out.extend(block.to_le_bytes());
    out.extend(version.to_le_bytes());
    let mut word = 0u64;
    while out.len() < BYTES {
        out.extend_from_slice(&mix(block, version, word).to_le_bytes());
        word += 1;
    }
    out
}

/// Returns the version of the write to `block` that made these bytes.
///
/// # Errors
/// If they are from another block, or from several writes.
pub fn read(block: u64, bytes: &[u8]) -> Result<u64, String> {
    let version = match bytes.get(8..16).and_then(|version| version.try_into().ok()) {
        Some(version) => u64::from_le_bytes(version),
        None => return Err(format!("block is too short: bytes={}", bytes.len())),
    };
    let wanted = fill(block, version);
    if bytes == wanted {
        return Ok(version);
    }
    let position = bytes.iter().zip(&wanted).position(|(found, wanted)| found != wanted);
    Err(format!(
        "block holds what no write made: block={block} version={version} differs_at={position:?}"
    ))
}

/// Writes a version of a block to a volume that consists of such blocks.
///
/// # Errors
/// If the request fails.
pub fn store(client: &mut Connection, block: u64, version: u64) -> anyhow::Result<()> {
    client.write(block * BYTES as u64, &fill(block, version))
}

/// The version that a block of such a volume has.
///
/// # Errors
/// If the request fails, and as [`read`].
pub fn load(client: &mut Connection, block: u64) -> anyhow::Result<u64> {
    let bytes = client.read(block * BYTES as u64, BYTES as u32)?;
    read(block, &bytes).map_err(anyhow::Error::msg)
}

/// Sends the write of [`store`] without waiting for its answer. The cookie is the block's number.
///
/// # Errors
/// If the connection has ended.
pub fn send(sender: &mut Sender, block: u64, version: u64) -> anyhow::Result<()> {
    sender.send(Kind::Write, block, block * BYTES as u64, BYTES as u32, &fill(block, version))
}

fn mix(block: u64, version: u64, word: u64) -> u64 {
    let mut z =
        block.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ version.wrapping_mul(0xd134_2543_de82_ef95);
    z = z.wrapping_add(word.wrapping_mul(0xa076_1d64_78bd_642f));
    z = (z ^ (z >> 32)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z ^ (z >> 29)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_tells_what_it_is() {
        assert_eq!(read(7, &fill(7, 3)), Ok(3));
        assert_eq!(read(7, &vec![0; BYTES]), Ok(0));
        assert!(read(8, &fill(7, 3)).is_err(), "a block in the wrong place");
        assert!(read(7, &fill(7, 3)[..512]).is_err());
        let mut torn = fill(7, 3);
        torn[2048..].copy_from_slice(&fill(7, 4)[2048..]);
        assert!(read(7, &torn).is_err(), "half of one write, half of another");
        let mut damaged = fill(7, 3);
        damaged[BYTES - 1] ^= 1;
        assert!(read(7, &damaged).is_err());
    }
}
