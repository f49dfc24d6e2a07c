//! Warnings about sites that are not reached, and mirrors that are behind or differ.

use super::Scene;
use super::mirror_info::MirrorInfo;
use super::phrases::LINES_MAX;
use crate::condition::Condition;
use crate::condition::{Kind, Writes};
use crate::ops::soft_state::mirror_registry::MirrorRegistry;

impl Condition {
    /// Adds the warnings of sites and mirrors.
    pub(crate) fn warn_of_mirrors(&mut self, scene: &Scene, registry: &mut MirrorRegistry) {
        let Scene { state, now, now_ms, .. } = *scene;
        if state.is_recovering() {
            return;
        }
        for site in state.mirrors().sites() {
            if let Some(problem) = registry.problem_of_site(&site.name, now) {
                let text = format!("site {} is not reached: {problem}", site.name);
                self.warn_about(Kind::SiteUnreached, site.name.to_string(), text);
            }
        }

        if state.mirrors().iter().any(|it| it.refuses_guests()) {
            self.writes = self.writes.max(Writes::Refused);
        }

        let all = state.mirrors().iter().map(|it| MirrorInfo::of(state, registry, it, now, now_ms));
        let mut troubled = Vec::from_iter(all.filter(|info| info.problem.is_some()));
        troubled.sort_by_key(|info| info.row.split.is_none());
        for MirrorInfo { row, point_summary, problem, .. } in troubled.into_iter().take(LINES_MAX) {
            let kind = if row.split.is_some() { Kind::SplitBrain } else { Kind::MirrorBehind };
            let text =
                format!("mirror {} {point_summary}: {}", row.name, problem.unwrap_or_default());
            self.warn_about(kind, row.name.to_string(), text);
        }

        let differing =
            state.mirrors().iter().filter_map(|it| Some((it, registry.difference(state, it)?)));
        for (mirror, difference) in differing.take(LINES_MAX) {
            let text = format!("mirror {}: {difference}", mirror.name);
            self.warn_about(Kind::MirrorDiffers, mirror.name.to_string(), text);
        }
    }
}
