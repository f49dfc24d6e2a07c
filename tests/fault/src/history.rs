//! The versions that each block may have: checks linearizability per block, including writes with
//! an unknown result.
//!
//! Has no side effects. Each block has at most one request at a time, so its history is a sequence.
//! A read must return the last acknowledged write, or a later one with an unknown result
//! (`acked_is_durable`). Once a read has returned a version, or a later write is acknowledged,
//! older versions must never return (`no_late_duplicate`).

/// The state of one block.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Register {
    /// The newest write that is known to have been executed; 0: none.
    known: u64,
    /// Later writes that were never answered. Each may have been executed or not, or may still
    /// be.
    unknown: Vec<u64>,
    /// Writes that were answered with an error. Unlike those of an ended connection, they may still
    /// be executed after a read.
    refused: Vec<u64>,
    /// Versions that are zeros, oldest first.
    zeroed: Vec<u64>,
    /// The newest version that was sent.
    sent: u64,
    /// A write is in flight.
    writing: bool,
}

impl Register {
    fn may_have(&self, version: u64) -> bool {
        version == self.known || self.unknown.contains(&version) || self.refused.contains(&version)
    }

    /// Notes that the block has this version now.
    fn settle(&mut self, version: u64) {
        self.known = version;
        self.unknown.clear();
        self.refused.retain(|refused| *refused > version);
        self.zeroed.retain(|zeroed| *zeroed >= version);
    }
}

/// The state of all blocks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History {
    registers: Vec<Register>,
}

impl History {
    /// `blocks` blocks that were never written.
    pub fn new(blocks: usize) -> Self {
        Self { registers: vec![Register::default(); blocks] }
    }

    /// Number of blocks.
    pub fn blocks(&self) -> usize {
        self.registers.len()
    }

    /// Records the start of a write to `block`. Returns its version.
    pub fn begin_write(&mut self, block: usize) -> u64 {
        let register = &mut self.registers[block];
        assert!(!register.writing, "one request per block at a time");
        register.sent += 1;
        register.writing = true;
        register.sent
    }

    /// Records the start of a discard of `block`, or of a write of zeros. It ends like a write.
    pub fn begin_zeroing(&mut self, block: usize) {
        let version = self.begin_write(block);
        self.registers[block].zeroed.push(version);
    }

    /// Records that the write to `block` was acknowledged.
    pub fn acknowledged(&mut self, block: usize) {
        let register = &mut self.registers[block];
        assert!(register.writing, "answered without a request");
        register.writing = false;
        register.settle(register.sent);
    }

    /// Records that the write to `block` was answered with an error.
    pub fn refused(&mut self, block: usize) {
        let register = &mut self.registers[block];
        register.writing = false;
        register.refused.push(register.sent);
    }

    /// Records that the connection ended before the write to `block` was answered.
    pub fn lost(&mut self, block: usize) {
        let register = &mut self.registers[block];
        register.writing = false;
        register.unknown.push(register.sent);
    }

    /// Checks that a read of `block`, without a write in flight, may return `version`.
    ///
    /// # Errors
    /// If no order of the requests explains it.
    pub fn read(&mut self, block: usize, version: u64) -> Result<(), String> {
        let register = &mut self.registers[block];
        // Zeros do not tell their version. The oldest one that explains them rules out least.
        let zeros = || {
            std::iter::once(0)
                .chain(register.zeroed.iter().copied())
                .find(|zeros| register.may_have(*zeros))
        };
        let version = if version == 0 { zeros().unwrap_or(0) } else { version };

        if !register.may_have(version) {
            let what = match version {
                v if v > register.sent => "a write that was never sent",
                v if v < register.known => {
                    "an older write: a newer one that was acknowledged or seen is lost"
                }
                _ => "a write that a newer one had replaced",
            };
            return Err(format!(
                "block shows {what}: block={block} version={version} register={register:?}"
            ));
        }

        // From now on, older versions must not return. A write with an unknown result can not
        // arrive later either: its connection is closed, and the next one is served, so the write
        // has ended.
        register.settle(version);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
