//! The health of volumes: that of the worst copyset with their data.

use super::Scene;
use super::copyset_survey::Health;
use crate::state::record::Volume;
use spline_types::CopysetId;
use std::collections::HashMap;

/// How safe the data of a volume is, the best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VolumeHealth {
    #[default]
    Healthy,
    /// This metadata server has not heard from all chunkservers yet.
    Unknown,
    /// Some data has fewer replicas than it should.
    Degraded,
    /// Some data has only one.
    LastReplica,
    /// Some data can be neither read nor written.
    Unavailable,
}

impl VolumeHealth {
    pub(crate) const ALL: [Self; 5] =
        [Self::Healthy, Self::Unknown, Self::Degraded, Self::LastReplica, Self::Unavailable];

    /// The word for programs and metric labels.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Unknown => "unknown",
            Self::Degraded => "degraded",
            Self::LastReplica => "last_replica",
            Self::Unavailable => "unavailable",
        }
    }

    fn of(copyset: &Health, scene: &Scene) -> Self {
        let is_unheard = |id| scene.topology.last_report(id).is_none();
        let may_be_better = scene.topology.is_starting(scene.now)
            && copyset.members.iter().copied().any(is_unheard);
        match (copyset.waits, copyset.living) {
            _ if may_be_better => Self::Unknown,
            (true, _) => Self::Unavailable,
            (false, 1) if copyset.wanted > 1 => Self::LastReplica,
            (false, living) if living < copyset.wanted || !copyset.troubles.is_empty() => {
                Self::Degraded
            }
            (false, _) => Self::Healthy,
        }
    }
}

/// Judges volumes at one moment, and looks at each copyset once.
pub(crate) struct VolumeSurvey<'a> {
    scene: Scene<'a>,
    copysets: HashMap<CopysetId, VolumeHealth>,
}

impl<'a> VolumeSurvey<'a> {
    pub(crate) fn new(scene: Scene<'a>) -> Self {
        Self { scene, copysets: HashMap::new() }
    }

    /// A clone also has the health of its layers.
    pub(crate) fn health(&mut self, volume: &Volume) -> VolumeHealth {
        let (scene, state) = (&self.scene, self.scene.state);
        let owners = state.layers(volume).map(|layer| layer.id.volume).chain([volume.id]);
        let copysets = owners.flat_map(|id| state.segments(id)).flat_map(|(_, it)| it.stripe());

        let judge = |id: CopysetId| {
            let health = state.copyset(id).map(|row| Health::of(scene, id, row));
            health.map(|health| VolumeHealth::of(&health, scene)).unwrap_or_default()
        };
        let all = copysets.map(|id| *self.copysets.entry(*id).or_insert_with(|| judge(*id)));
        all.max().unwrap_or_default()
    }

    /// How many volumes have each health, by its name. `copysets` are all of the cluster.
    pub(crate) fn count(mut self, copysets: &[Health]) -> Vec<(&'static str, usize)> {
        let state = self.scene.state;
        let mut counts = [0; VolumeHealth::ALL.len()];
        if copysets.iter().all(|copyset| copyset.state == "healthy") {
            counts[VolumeHealth::Healthy as usize] = state.volume_count();
        } else {
            state.volumes().for_each(|volume| counts[self.health(volume) as usize] += 1);
        }
        VolumeHealth::ALL.map(VolumeHealth::name).into_iter().zip(counts).collect()
    }
}
