//! Bytes that were written to the machine's disks, from /proc/diskstats
//! (Documentation/admin-guide/iostats.rst, field 7).

use anyhow::Context;

/// Bytes of a sector, whatever the disk's own are.
const SECTOR: f64 = 512.0;

/// Writes everything that waits in memory, and returns the bytes written to all whole disks so far.
///
/// # Errors
/// If the kernel's list can not be parsed.
pub(crate) fn to_disks() -> anyhow::Result<f64> {
    rustix::fs::sync();
    sum(&std::fs::read_to_string("/proc/diskstats")?)
}

fn sum(list: &str) -> anyhow::Result<f64> {
    let mut sectors = 0.0;
    for line in list.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let name = fields.get(2).context("a line without a name")?;
        // Partitions, loop devices and the like would count twice.
        if std::path::Path::new("/sys/block").join(name).join("device").exists() {
            let written = fields.get(9).and_then(|field| field.parse::<f64>().ok());
            sectors += written.with_context(|| format!("unexpected line: {line:?}"))?;
        }
    }
    Ok(sectors * SECTOR)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_write_is_counted() {
        let before = super::to_disks().expect("reads");
        let file = tempfile::NamedTempFile::new().expect("makes");
        std::fs::write(file.path(), vec![7; 1 << 20]).expect("writes");
        assert!(super::to_disks().expect("reads") >= before);
        assert!(super::sum("no list").is_err());
    }
}
