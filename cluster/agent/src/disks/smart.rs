//! Asks `smartctl` for the health and the wear of a device.

use crate::program::{self, LOOK_LIMIT};
use serde_json::Value;

/// From this part of its rated endurance on, a disk is to be replaced.
const WORN_PERCENT: u32 = 90;
/// Attributes of ATA that count sectors which can not be read.
const UNREADABLE: [&str; 2] = ["Current_Pending_Sector", "Offline_Uncorrectable"];
/// Those whose normalised value is the rest of the endurance, in percent.
const LIFE_LEFT: [&str; 4] =
    ["Wear_Leveling_Count", "Media_Wearout_Indicator", "SSD_Life_Left", "Percent_Lifetime_Remain"];

/// What a device says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Smart {
    /// Why it may fail soon.
    pub warning: Option<String>,
    pub wear_percent: Option<u32>,
}

/// `None` without `smartctl`, and for a device without SMART.
pub(super) async fn ask(device: String) -> Option<Smart> {
    // Its exit status is not 0 for a disk that is failing.
    let line = ["smartctl", "--json", "--health", "--attributes", &device];
    let output = program::attempt(&line, LOOK_LIMIT).await.ok()?;
    parse_report(&serde_json::from_slice(&output.stdout).ok()?)
}

fn parse_report(report: &Value) -> Option<Smart> {
    let has_passed = report["smart_status"]["passed"].as_bool()?;
    let table = report["ata_smart_attributes"]["table"].as_array().map_or(&[][..], Vec::as_slice);
    let named = |names: &'static [&str]| {
        table.iter().filter(move |it| it["name"].as_str().is_some_and(|name| names.contains(&name)))
    };

    let life_left = named(&LIFE_LEFT).find_map(|it| it["value"].as_u64());
    let wear_percent = (report["nvme_smart_health_information_log"]["percentage_used"].as_u64())
        .or(report["scsi_percentage_used_endurance_indicator"].as_u64())
        .or(life_left.and_then(|left| 100_u64.checked_sub(left)))
        .and_then(|percent| percent.try_into().ok());
    let unreadable = named(&UNREADABLE).filter_map(|it| it["raw"]["value"].as_u64()).max();

    let warning = match (has_passed, unreadable, wear_percent) {
        (false, ..) => Some("it has failed its own health check".to_owned()),
        (_, Some(sectors @ 1..), _) => Some(format!("{sectors} of its sectors can not be read")),
        (.., Some(percent @ WORN_PERCENT..)) => {
            Some(format!("{percent} % of its endurance is used"))
        }
        _ => None,
    };
    Some(Smart { warning, wear_percent })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn judged(mut report: Value, passed: bool) -> (String, Option<u32>) {
        report["smart_status"] = json!({ "passed": passed });
        let smart = parse_report(&report).expect("it has SMART");
        (smart.warning.unwrap_or_default(), smart.wear_percent)
    }

    fn ata(name: &str, value: u64, raw: u64) -> Value {
        let attribute = json!({ "name": name, "value": value, "raw": { "value": raw } });
        json!({ "ata_smart_attributes": { "table": [attribute] } })
    }

    #[test]
    fn a_disk_that_passes_its_own_check_may_still_be_failing() {
        let nvme =
            |used| json!({ "nvme_smart_health_information_log": { "percentage_used": used } });
        assert_eq!(judged(nvme(89), true), (String::new(), Some(89)));
        assert_eq!(judged(nvme(104), true), ("104 % of its endurance is used".into(), Some(104)));
        assert_eq!(judged(nvme(3), false), ("it has failed its own health check".into(), Some(3)));

        let pending = |sectors| judged(ata("Current_Pending_Sector", 200, sectors), true);
        assert_eq!(pending(0), (String::new(), None));
        assert_eq!(pending(8), ("8 of its sectors can not be read".into(), None));
        assert_eq!(judged(ata("Wear_Leveling_Count", 97, 41), true), (String::new(), Some(3)));
        assert_eq!(judged(ata("Wear_Leveling_Count", 200, 41), true), (String::new(), None));
    }

    #[test]
    fn a_device_without_smart_is_not_judged() {
        assert_eq!(parse_report(&json!({ "smartctl": { "exit_status": 1 } })), None);
    }
}
