//! Runs the workloads and faults of an [`opus_chaos::Plan`] on nodes that speak `opus-ipc/1`.
//!
//! The lab and the network namespaces each implement [`Testbed`]. A run has three phases: a warm-up
//! until everything works, the faults, and a calm until everything works again. The calm begins
//! with silent senders of the complete class, until each receiver has their frames or a gap.

mod programs;

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, ensure};
use opus_apps::{AppKind, AppRef, SignedApp, Spec, owner_of};
use opus_chaos::{
    App, Breach, DEADLINE, Disturbance, Fault, FaultEdge, Observation, Plan, StreamPlan,
    check_recovery, check_safety, check_tails,
};
use opus_ipc::{
    client::{Client, Config, Dial},
    message::{AppDeploy, AppUpdate, NodeLimitSet},
};
use tokio::{
    net::TcpListener,
    sync::watch,
    task::{AbortHandle, JoinError, JoinSet},
    time::{Instant, sleep, sleep_until, timeout},
};

use self::programs::{Recorder, SenderPace, WorkloadProgram};

/// Secret key of the owner of all applications.
const OWNER: [u8; 32] = [7; 32];
/// Time for which everything must work at the end of the warm-up and of the calm.
const WINDOW: Duration = Duration::from_secs(10);
/// Interval between checks of that window.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a node to confirm a new spec or limit.
const CALL_LIMIT: Duration = Duration::from_secs(20);

/// The running nodes of a plan, and the network between them.
pub trait Testbed {
    /// The IPC endpoint of a node. It stays valid across restarts.
    fn endpoint(&self, node: usize) -> Box<dyn Dial>;

    /// Listens on a free TCP port of the node's loopback interface.
    fn listen(&self, node: usize) -> anyhow::Result<std::net::TcpListener>;

    /// Starts a fault of processes or lines.
    fn disturb(&mut self, fault: &Fault) -> impl Future<Output = anyhow::Result<()>>;

    /// Ends such a fault. Restarted nodes accept programs afterwards.
    fn repair(&mut self, fault: &Fault) -> impl Future<Output = anyhow::Result<()>>;
}

/// The tolerances of a run.
#[derive(Clone, Copy, Debug)]
pub struct Tolerance {
    /// Longest time between an event and its record.
    pub slack: Duration,
    /// Longest warm-up, and longest time from the last fault until everything works.
    pub recovery: Duration,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct ChaosOutcome {
    /// The broken promises, in order of time.
    pub breaches: Vec<Breach>,
    /// Time from the end of the faults until everything worked.
    pub recovered_after: Duration,
}

/// Executes a plan and judges its history. Errors: the testbed fails, a program panics, or a node
/// refuses its owner's request.
pub async fn run(
    plan: &Plan,
    testbed: &mut impl Testbed,
    tolerance: Tolerance,
) -> anyhow::Result<ChaosOutcome> {
    let mut run = ChaosRun {
        plan,
        testbed,
        recorder: Recorder::new(),
        pace: watch::Sender::new(SenderPace::Steady),
        programs: JoinSet::new(),
        receivers: BTreeMap::new(),
        versions: BTreeMap::new(),
    };
    run.start_workloads().await?;
    let mut outcome = run.recover(tolerance.recovery).await;
    if outcome.breaches.is_empty() {
        run.pace.send_replace(SenderPace::UntilRestart);
        let begun = Instant::now();
        for edge in plan.edges() {
            sleep_until(begun + edge.at).await;
            let applied = run.apply(edge).await;
            applied.with_context(|| format!("fault {}", edge.fault))?;
        }
        let calm = Instant::now();
        let tails = run.await_tails(tolerance).await;
        let silence = calm.elapsed();
        outcome = run
            .recover(tolerance.recovery.saturating_sub(silence))
            .await;
        outcome.recovered_after += silence;
        outcome.breaches.extend(tails);
    }
    let breaches = check_safety(plan, &run.recorder.history(), tolerance.slack);
    outcome.breaches.extend(breaches);
    while let Some(ended) = run.programs.try_join_next() {
        let has_panicked = ended.as_ref().is_err_and(JoinError::is_panic);
        ensure!(!has_panicked, "a program panicked; see its message");
        outcome.breaches.extend(ended.ok());
    }
    outcome.breaches.sort_by_key(|breach| breach.at);
    Ok(outcome)
}

struct ChaosRun<'a, T> {
    plan: &'a Plan,
    testbed: &'a mut T,
    recorder: Recorder,
    pace: watch::Sender<SenderPace>,
    /// A program runs until it is aborted, so its end is a breach.
    programs: JoinSet<Breach>,
    receivers: BTreeMap<(App, usize), AbortHandle>,
    /// The latest version of each spec.
    versions: BTreeMap<App, u64>,
}

impl<T: Testbed> ChaosRun<'_, T> {
    async fn start_workloads(&mut self) -> anyhow::Result<()> {
        let plan = self.plan;
        for app in App::ALL {
            self.deploy(app, 0).await?;
        }
        for node in 0..plan.nodes.len() {
            self.spawn(node, WorkloadProgram::observe).await?;
        }
        for &StreamPlan {
            app,
            ref senders,
            ref receivers,
            is_complete,
        } in &plan.streams
        {
            for &node in receivers {
                self.start_receiver(app, node).await?;
            }
            for &node in senders {
                let pace = is_complete.then(|| self.pace.subscribe());
                self.spawn(node, |program| program.send(app, pace)).await?;
            }
        }
        for &node in &plan.replicas {
            let listener = self.testbed.listen(node)?;
            listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(listener)?;
            self.spawn(node, |program| program.serve(listener)).await?;
        }
        for &node in &plan.clients {
            self.spawn(node, WorkloadProgram::request).await?;
            self.spawn(node, WorkloadProgram::hold).await?;
        }
        Ok(())
    }

    /// Silences the senders of the complete class until no receiver lacks frames unknowingly.
    async fn await_tails(&self, tolerance: Tolerance) -> Vec<Breach> {
        self.pace.send_replace(SenderPace::Silent);
        let limit = Instant::now() + tolerance.recovery;
        loop {
            let breaches = check_tails(self.plan, &self.recorder.history(), tolerance.slack);
            if breaches.is_empty() || Instant::now() >= limit {
                self.pace.send_replace(SenderPace::Steady);
                return breaches;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits until everything has worked for [`WINDOW`], which must begin within `limit`.
    async fn recover(&self, limit: Duration) -> ChaosOutcome {
        let begun = self.recorder.now();
        let mut recovered_after = Duration::ZERO;
        sleep(WINDOW).await;
        loop {
            let since = begun + recovered_after;
            let breaches = check_recovery(self.plan, &self.recorder.history(), since);
            if breaches.is_empty() || recovered_after + CHECK_INTERVAL > limit {
                return ChaosOutcome {
                    breaches,
                    recovered_after,
                };
            }
            recovered_after += CHECK_INTERVAL;
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn apply(&mut self, edge: FaultEdge<'_>) -> anyhow::Result<()> {
        let (fault, node) = (edge.fault, edge.fault.nodes[0]);
        match (fault.what, edge.is_start) {
            (Disturbance::Leave(app), true) => self.receivers[&(app, node)].abort(),
            (Disturbance::Leave(app), false) => self.start_receiver(app, node).await?,
            (Disturbance::Deploy(app), true) => self.deploy(app, node).await?,
            (Disturbance::Deploy(_) | Disturbance::Death, false) => {}
            (Disturbance::CarryNothing, true) => self.limit(node, "carry", "nothing").await?,
            (Disturbance::CarryNothing, false) => self.limit(node, "carry", "default").await?,
            (Disturbance::Limit { kbit_per_s }, true) => {
                let rate = format!("{kbit_per_s} kbit/s");
                self.limit(node, "limits.up", &rate).await?;
            }
            (Disturbance::Limit { .. }, false) => self.limit(node, "limits.up", "default").await?,
            (Disturbance::Restart(_) | Disturbance::Death, true) => {
                self.record_all(fault, Observation::Down);
                self.testbed.disturb(fault).await?;
            }
            (Disturbance::Pause, true) => {
                self.record_all(fault, Observation::Paused);
                self.testbed.disturb(fault).await?;
            }
            (Disturbance::Restart(_) | Disturbance::Pause, false) => {
                self.testbed.repair(fault).await?;
                self.record_all(fault, Observation::Up);
            }
            (_, true) => self.testbed.disturb(fault).await?,
            (_, false) => self.testbed.repair(fault).await?,
        }
        Ok(())
    }

    fn record_all(&self, fault: &Fault, record: fn(usize) -> Observation) {
        for &node in &fault.nodes {
            self.recorder.record(record(node));
        }
    }

    /// Deploys the next version of a spec.
    async fn deploy(&mut self, app: App, node: usize) -> anyhow::Result<()> {
        let version = self.versions.get(&app).map_or(1, |latest| latest + 1);
        self.versions.insert(app, version);
        let signed = SignedApp::sign(&spec(self.plan, app, version)?, "main", &OWNER)?.encode();
        let (client, dry_run) = (self.connect(node).await?, None);
        if version == 1 {
            timeout(CALL_LIMIT, client.call(&AppDeploy { signed, dry_run })).await??;
        } else {
            timeout(CALL_LIMIT, client.call(&AppUpdate { signed, dry_run })).await??;
        }
        self.recorder
            .record(Observation::Deployed { app, node, version });
        Ok(())
    }

    async fn limit(&self, node: usize, key: &str, value: &str) -> anyhow::Result<()> {
        let values = [(key.to_owned(), value.to_owned())].into();
        let client = self.connect(node).await?;
        timeout(CALL_LIMIT, client.call(&NodeLimitSet { values })).await??;
        Ok(())
    }

    async fn start_receiver(&mut self, app: App, node: usize) -> anyhow::Result<()> {
        let receiver = self.spawn(node, |program| program.receive(app)).await?;
        self.receivers.insert((app, node), receiver);
        Ok(())
    }

    /// Starts a program with a connection of its own.
    async fn spawn<F>(
        &mut self,
        node: usize,
        main: impl FnOnce(WorkloadProgram) -> F,
    ) -> anyhow::Result<AbortHandle>
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let recorder = self.recorder.clone();
        let running = main(WorkloadProgram {
            node,
            client: self.connect(node).await?,
            recorder: recorder.clone(),
        });
        Ok(self.programs.spawn(async move {
            let evidence = format!("{:?}", running.await.map_err(|error| format!("{error:#}")));
            Breach::new("program-ended", recorder.now(), node, evidence)
        }))
    }

    async fn connect(&self, node: usize) -> anyhow::Result<Client> {
        let client = Client::with(self.testbed.endpoint(node), Config::new("chaos"));
        Ok(timeout(CALL_LIMIT, client).await??)
    }
}

/// The full name of an application.
fn name_of(app: App) -> String {
    AppRef::new(app.name(), owner_of(&OWNER)).to_string()
}

/// Each version has another knob, so that its overlay changes.
fn spec(plan: &Plan, app: App, version: u64) -> anyhow::Result<Spec> {
    let kind = match app {
        App::Timed | App::Complete => AppKind::Multicast,
        App::Group => AppKind::MultiSender,
        App::Service => AppKind::Service,
    };
    let mut spec = Spec::new(app.name(), kind, version)?;
    if let Some(stream) = plan.streams.iter().find(|stream| stream.app == app) {
        spec.sla.reliability = if stream.is_complete { 1.0 } else { 0.99 };
        spec.sla.deadline_ms = DEADLINE.as_millis().try_into()?;
        spec.sla.knob_milli = Some(1_500 + 500 * u32::try_from(version % 3)?);
        spec.add_default_delivery();
    }
    Ok(spec)
}
