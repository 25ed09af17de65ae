//! A deterministic discrete-event simulator that runs complete nodes in virtual time, injects
//! faults and checks invariants.
//!
//! A [`Driver`] owns one [`host::Host`] per node, the connections between them and an
//! [`opus_net::Network`]. A timing wheel orders the events. The protocol code is that of the real
//! node, but the network is a model. A message takes the delay given by the topology, loss on a
//! stream becomes delay, and a connection takes one round trip.
//!
//! The faults are crashes and restarts, one-way and two-way cuts, degraded links, stalls, clock
//! skew and [`churn`]. Traffic is counted per node ([`driver::account`]). The scenario
//! `dicast-100k` measures the simulator's own time and memory (`docs/reference/performance.md`).
//!
//! A [`ScenarioFile`] states a claim, the settings of a [`ScenarioKind`] and bounds on the results.
//! The kind of an overlay, [`Scenario`], drives programs that attach, publish and receive, injects
//! the scheduled faults and checks invariants every virtual second ([`checks`]). Other kinds are
//! [`DicastScenario`], [`RelayScenario`], [`ConsistencyScenario`], [`live`] and [`market`].
//!
//! The same scenario and seed give the same [`trace`] on any machine, because all randomness comes
//! from sub-seeds derived by purpose and index. The number of [`Threads`] does not change it.
//!
//! The simulator does not run libp2p, measure CPU time, or read files or clocks.
//!
//! Limits:
//!
//! - Hosts compute in zero time.
//! - A dial takes one round trip, while Noise and protocol negotiation really take three.
//! - All traffic between two nodes shares one stream, so priorities do not reorder it. A large
//!   frame delays a ping only through the link's capacity.
//! - A replaced connection is reported as a disconnect and a connect. The adapter of the real node
//!   hides some of these changes.
//!
//! Source: Opus 5.

#![forbid(unsafe_code)]

pub mod checks;
pub mod churn;
mod ci;
mod consistency;
mod dicast;
pub mod driver;
pub mod expect;
mod experiment;
pub mod failure;
mod file;
mod hierarchy;
pub mod host;
mod kind;
pub mod live;
pub mod market;
pub mod outcome;
mod programs;
mod queue;
mod relay;
mod rounding;
mod sample;
pub mod scenario;
mod sink;
pub mod spanner;
mod threads;
pub mod trace;
pub mod tree;
pub mod whole;

pub use crate::{
    ci::CiOverrides,
    consistency::{ConsistencyOutcome, ConsistencyRow, ConsistencyScenario, ConsistencyWorld},
    dicast::{
        ChurnSettings, Crash, CrashRecovery, Cut, CutKind, DicastOutcome, DicastScenario,
        HistorySample, MisreportingAgents, PartitionRecovery, Pauses, Sites, bytes_over_first,
    },
    driver::{Driver, DriverOptions, Transport},
    expect::{Bound, Expect, Judgement},
    experiment::{Delays, topology},
    failure::Failure,
    file::{RunCost, ScenarioFile, ScenarioRun, kind_of},
    hierarchy::{Census, Hierarchy},
    kind::{RunOptions, ScenarioError, ScenarioKind, Weigh},
    outcome::{Outcome, Spread, spreads},
    relay::{
        Copies, CopyCounts, CutRow, Drift, DriftRow, Failover, Figure5, Figure5Row, FlowRow, Flows,
        Many, RelayOutcome, RelayScenario, RelayTrial, SharedRisk, SharedRow, SinkRow, TargetRow,
    },
    sample::{SampleSummary, SampledAim, SeedSample},
    scenario::Scenario,
    threads::Threads,
};
