//! The TOML format of scenarios with `kind = "live"`.

use std::time::Duration;

use opus_apps::Spec;
use opus_chaos::Misconduct;
use opus_core::Time;
use opus_net::Conditions;
use serde::{Deserialize, Serialize};

use super::outcome::LiveOutcome;
use crate::{
    ci::CiOverrides,
    expect::Expect,
    kind::{RunOptions, ScenarioError, ScenarioKind, ensure, within},
};

/// A live-stream scenario. In `[ci]`, `nodes` is the number of relays.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The application, in the format of `docs/reference/spec.md`.
    pub spec: toml::Table,
    /// Relays, uplinks and the stream.
    pub world: World,
    /// Loss and jitter of all links.
    #[serde(default)]
    pub conditions: Conditions,
    /// The failure of the source's node, if any.
    pub source_loss: Option<SourceLoss>,
    /// The faulty relays. The first relay to start is of the first kind.
    #[serde(default)]
    pub faulty: Vec<Faulty>,
    /// Replacements for keys of `spec`. A run takes the one at its seed, modulo their number.
    #[serde(default)]
    pub variant: Vec<toml::Table>,
}

/// Relays that misbehave. No segment is owed to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Faulty {
    /// Their misconduct.
    pub kind: Misconduct,
    /// Their share of the relays.
    pub percent: u8,
    /// Whether they claim 1 Gbit/s, which attracts children.
    #[serde(default)]
    pub boasts: bool,
    /// Whether each is honest until a random moment of the measurement.
    #[serde(default)]
    pub turns: bool,
}

/// Relays with another line than the rest.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WeakRelays {
    /// Their share of the relays.
    pub percent: u8,
    /// Their upload limit, Mbit/s.
    pub up_mbit: f64,
}

/// Relays, uplinks and the stream. Times are seconds since the start.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct World {
    /// Number of living relays.
    pub relays: usize,
    /// The range from which each relay's upload limit is drawn uniformly, Mbit/s.
    pub up_mbit: (f64, f64),
    /// Relays whose limit is not drawn from that range.
    pub weak: Option<WeakRelays>,
    /// Upload limit of the source's node and of the standby's, Mbit/s.
    pub source_up_mbit: f64,
    /// Whether the nodes know their limits. Otherwise only their lines limit them.
    pub limits_known: bool,
    /// Payload rate of the stream, Mbit/s.
    pub stream_mbit: f64,
    /// Duration of a segment in seconds.
    pub segment_s: f64,
    /// Whether all segments are due at the start of the stream, as the parts of a file.
    #[serde(default)]
    pub is_file: bool,
    /// Time in seconds after which a segment is late.
    pub within_s: f64,
    /// Fraction of the relays that dies each minute. Every second one falls silent; the others are
    /// killed, which resets their connections. A new relay starts for each.
    pub deaths_per_min: f64,
    /// Fraction of the relays whose line loses nine tenths of its rate each minute.
    #[serde(default)]
    pub slowdowns_per_min: f64,
    /// The first relays start at random times before this one.
    pub joined_s: u32,
    /// Start of the stream.
    pub stream_s: u32,
    /// Start of the measurement, and of the deaths.
    pub measured_s: u32,
    /// End of the stream.
    pub duration_s: u32,
}

/// The failure of the source's node, after which the standby continues the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceLoss {
    /// Seconds since the start.
    pub at_s: u32,
    /// Whether the node falls silent. Otherwise it is killed.
    pub silent: bool,
}

impl ScenarioKind for Scenario {
    type Outcome = LiveOutcome;

    const KIND: &str = "live";
    const INVARIANTS: &[&str] = &["defects", "forged_delivered"];

    fn check(&self) -> Result<(), ScenarioError> {
        let mut has_standby = true;
        for seed in 0..=self.variant.len() as u64 {
            has_standby &= self.app_spec(seed)?.has_many_senders();
        }
        within("faulty.percent", self.faulty_slots().count(), 0..=50)?;
        let world = &self.world;
        within("world.relays", world.relays, 1..=10_000)?;
        let (up_min, up_max) = world.up_mbit;
        within("world.up_mbit", up_min, 0.5..=1e4)?;
        within("world.up_mbit", up_max, up_min..=1e4)?;
        if let Some(weak) = world.weak {
            within("world.weak.percent", weak.percent, 0..=100)?;
            within("world.weak.up_mbit", weak.up_mbit, 0.5..=1e4)?;
        }
        within("world.source_up_mbit", world.source_up_mbit, 0.5..=1e4)?;
        within("world.stream_mbit", world.stream_mbit, 0.5..=1e4)?;
        within("world.segment_s", world.segment_s, 0.1..=200.0)?;
        let segment_mbit = world.segment_s * world.stream_mbit;
        within("world.segment_s * stream_mbit", segment_mbit, 0.0..=100.0)?;
        within("world.within_s", world.within_s, 0.001..=8.0)?;
        within("world.deaths_per_min", world.deaths_per_min, 0.0..=1.0)?;
        within(
            "world.slowdowns_per_min",
            world.slowdowns_per_min,
            0.0..=1.0,
        )?;
        within("world.duration_s", world.duration_s, 1..=3_600)?;
        let (began_s, last_s) = (world.joined_s.max(world.stream_s), world.duration_s - 1);
        within("world.measured_s", world.measured_s, began_s..=last_s)?;
        if let Some(loss) = self.source_loss {
            ensure(has_standby, "source_loss", "needs many senders")?;
            within("source_loss.at_s", loss.at_s, world.measured_s..=last_s)?;
        }
        Ok(())
    }

    fn run(&self, seed: u64, _: RunOptions<'_>) -> Result<LiveOutcome, ScenarioError> {
        self.check()?;
        super::run::run(self, seed)
    }

    fn resize(&mut self, nodes: usize) -> bool {
        self.world.relays = nodes;
        true
    }

    fn shrink(&mut self, ci: &CiOverrides, _: &mut Expect) -> Result<Vec<String>, ScenarioError> {
        ci.override_trial(&mut self.world)
    }

    fn figure(&self, outcome: &LiveOutcome, name: &str) -> Option<Vec<f64>> {
        (name == "defects").then(|| vec![outcome.defects.len() as f64])
    }
}

impl World {
    /// The times at which the encoder finishes a segment.
    pub(super) fn segment_times(&self) -> impl Iterator<Item = Time> + use<> {
        let period = Duration::from_secs_f64(self.segment_s);
        let [first, end] = [self.stream_s, self.duration_s].map(|s| Time::from_secs(s.into()));
        let times = (0..).map(move |number| first + period * number);
        times.take_while(move |&due| due < end)
    }
}

impl WeakRelays {
    /// Whether the relay with this number is weak. They are spread evenly.
    pub(super) fn includes(self, relay: usize) -> bool {
        let up_to = |count: usize| count * usize::from(self.percent) / 100;
        up_to(relay + 1) > up_to(relay)
    }
}

impl Scenario {
    /// Parses the table `spec`, with the variant of `seed`.
    pub(super) fn app_spec(&self, seed: u64) -> Result<Spec, ScenarioError> {
        let mut spec = self.spec.clone();
        if let Some(index) = seed.checked_rem(self.variant.len() as u64) {
            spec.extend(self.variant[usize::try_from(index).unwrap_or(0)].clone());
        }
        Spec::from_toml(&spec.to_string()).map_err(|error| ScenarioError::new("spec", error))
    }

    /// The table of the relay with this number. A stride of 61 spreads the faulty ones evenly.
    pub(super) fn fault_of(&self, relay: usize) -> Option<Faulty> {
        self.faulty_slots().nth(relay * 61 % 100)
    }

    /// One entry for each faulty relay among a hundred.
    fn faulty_slots(&self) -> impl Iterator<Item = Faulty> {
        self.faulty
            .iter()
            .flat_map(|it| std::iter::repeat_n(*it, it.percent.into()))
    }
}
