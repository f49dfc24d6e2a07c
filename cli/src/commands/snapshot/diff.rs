//! `spline snapshot diff`
//!
//! Prints each page as it arrives, because there may be billions of ranges.

use crate::flags::value;
use crate::ui::output::{Output, counted, write_part};
use crate::volume_names::sibling;
use spline_admin::MdsClient;
use spline_admin::snapshots::{ChangedRange, DiffPage};
use spline_types::{ByteSize, VolumeName};

/// What to compare.
#[derive(clap::Args, Debug)]
pub(crate) struct Diff {
    /// The newer snapshot
    #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = value::snapshot)]
    name: VolumeName,
    /// The older snapshot of the same volume
    #[arg(long, alias = "from-snap", value_name = "SNAPSHOT")]
    from: String,
}

/// Turns pages into text. Pure.
struct Listing {
    output: Output,
    /// The next page may continue it.
    last: Option<ChangedRange>,
    printed: u64,
    bytes: u64,
    is_coarse: bool,
}

pub(super) async fn run(client: &MdsClient, args: Diff, output: Output) -> anyhow::Result<()> {
    let from = sibling(&args.name, &args.from)?;
    let mut listing = Listing { output, last: None, printed: 0, bytes: 0, is_coarse: false };
    let mut after = None;
    loop {
        let page = client.diff_page(&args.name, &from, after, None).await?;
        let mut text = listing.add(&page);
        if page.next.is_none() {
            text += &listing.end(page.size_bytes);
        }

        after = page.next;
        if !write_part(text.as_bytes())? || after.is_none() {
            return Ok(());
        }
    }
}

impl Listing {
    fn add(&mut self, page: &DiffPage) -> String {
        self.bytes += page.changed_bytes;
        self.is_coarse |= page.coarse;

        let mut text = String::new();
        for range in &page.items {
            match &mut self.last {
                Some(last) if last.offset + last.length == range.offset => {
                    last.length += range.length
                }
                _ => text += &self.replace_last(Some(*range)),
            }
        }
        text
    }

    /// Returns the line of the last range, if there is one.
    fn replace_last(&mut self, next: Option<ChangedRange>) -> String {
        let Some(ChangedRange { offset, length }) = std::mem::replace(&mut self.last, next) else {
            return String::new();
        };
        self.printed += 1;

        let is_first = self.printed == 1;
        if self.output.json {
            let before = if is_first { "{\n  \"ranges\": [" } else { "," };
            format!("{before}\n    {{ \"offset\": {offset}, \"length\": {length} }}")
        } else {
            let head = if is_first {
                format!("{:>14}  {:>14}\n", "OFFSET", "LENGTH")
            } else {
                String::new()
            };
            format!("{head}{offset:>14}  {length:>14}\n")
        }
    }

    fn end(&mut self, size: u64) -> String {
        let last = self.replace_last(None);
        let Self { printed, bytes, is_coarse, .. } = *self;
        if self.output.json {
            let list = if printed == 0 { "{\n  \"ranges\": []" } else { "\n  ]" };
            return format!(
                "{last}{list},\n  \"changed_bytes\": {bytes},\n  \"coarse\": {is_coarse},\n  \
                 \"size_bytes\": {size}\n}}\n"
            );
        }

        let note = if is_coarse { "; some are known only in steps of 2 MiB" } else { "" };
        let ranges = counted(printed, "range");
        format!("{last}{} of {} changed, in {ranges}{note}\n", ByteSize(bytes), ByteSize(size))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn listed(json: bool, pages: &[&[(u64, u64)]]) -> String {
        let output = Output { json };
        let mut listing = Listing { output, last: None, printed: 0, bytes: 0, is_coarse: false };
        let page = |ranges: &&[(u64, u64)]| DiffPage {
            items: ranges.iter().map(|&(offset, length)| ChangedRange { offset, length }).collect(),
            changed_bytes: ranges.iter().map(|(_, length)| length).sum(),
            coarse: ranges.len() > 1,
            size_bytes: 1 << 20,
            next: None,
        };
        let text: String = pages.iter().map(|ranges| listing.add(&page(ranges))).collect();
        text + &listing.end(1 << 20)
    }

    #[test]
    fn a_range_goes_on_across_pages() {
        let pages: [&[_]; 3] = [&[(0, 4096), (8192, 4096)], &[], &[(12_288, 4096)]];
        let parsed =
            |pages| serde_json::from_str::<serde_json::Value>(&listed(true, pages)).unwrap();
        let ranges = json!([{ "offset": 0, "length": 4096 }, { "offset": 8192, "length": 8192 }]);
        assert_eq!(
            parsed(&pages),
            json!({ "ranges": ranges, "changed_bytes": 12_288, "coarse": true, "size_bytes": 1 << 20 })
        );
        assert_eq!(parsed(&[&[]])["ranges"], json!([]));

        let text = listed(false, &pages);
        assert!(text.lines().count() == 4 && text.contains("in 2 ranges; some"), "{text}");
    }
}
