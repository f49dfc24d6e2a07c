//! Huge pages for the guests of a test.

use std::fs::{self, File};

/// How many huge pages the kernel makes on demand, beyond those that are reserved.
const SURPLUS: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_overcommit_hugepages";
/// Enough for the largest guest.
const PAGES_NEEDED: u64 = 272;

/// Lets the kernel make huge pages, until it is dropped.
pub(super) struct HugePages(());

impl HugePages {
    pub(super) fn allow() -> anyhow::Result<Self> {
        change_surplus(|pages| pages + PAGES_NEEDED).map(Self)
    }
}

impl Drop for HugePages {
    fn drop(&mut self) {
        let _ = change_surplus(|pages| pages.saturating_sub(PAGES_NEEDED));
    }
}

fn change_surplus(change: impl FnOnce(u64) -> u64) -> anyhow::Result<()> {
    // Tests run side by side.
    let lock = File::open(SURPLUS)?;
    lock.lock()?;
    let pages = fs::read_to_string(SURPLUS)?.trim().parse()?;
    Ok(fs::write(SURPLUS, change(pages).to_string())?)
}
