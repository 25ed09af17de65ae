//! Fault-free execution: clocks run at the same rate and all messages arrive on time. The nodes
//! must recover.

use std::time::Duration;

use opus_core::{Machine, Time};

use super::{
    invariants,
    scene::{Scene, Step, Violation},
};

/// Maximum time to form one tree. Non-root agents announce every 60 to 75 s, and a merge may need a
/// second attempt.
const TREE_S_MAX: u64 = 180;

/// Maximum further time until all nodes have the correct count.
const COUNT_S_MAX: u64 = 60;

/// The next event of a fault-free run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// The message at this index arrives.
    Arrival(usize),
    /// This node's timer is due.
    Timer(u8),
}

/// A scene that runs without faults. Each clock continues from its current time.
pub(super) struct FaultFreeRun {
    pub(super) scene: Scene,
    /// Offset of each node's clock from the scene's time.
    ahead: Vec<Duration>,
    /// Whether a directory answers with the agents of all roots.
    directory: bool,
}

impl FaultFreeRun {
    /// Reschedules all messages in flight to arrive one link delay from now.
    pub(super) fn new(mut scene: Scene) -> Self {
        let clocks = scene.nodes.iter().flatten().map(|node| node.clock);
        scene.now = clocks.min().unwrap_or(scene.now);
        let now = scene.now;
        let mut flights = std::mem::take(&mut scene.flights);
        for flight in &mut flights {
            flight.due = now + scene.delay(flight.id.0, flight.to);
        }
        scene.flights = flights;
        let ahead = |node: &Option<std::rc::Rc<super::scene::Node>>| {
            node.as_ref()
                .map_or(Duration::ZERO, |it| it.clock.since(now))
        };
        let ahead = scene.nodes.iter().map(ahead).collect();
        let directory = false;
        Self {
            scene,
            ahead,
            directory,
        }
    }

    pub(super) fn next(&self) -> Option<(Time, Next)> {
        let scene = &self.scene;
        let flights = scene.flights.iter().enumerate();
        let flights = flights.filter(|(at, _)| scene.is_next(*at));
        let arrivals = flights.map(|(at, flight)| (flight.due, 0, flight.id, Next::Arrival(at)));
        let timers = (0..).zip(&scene.nodes).filter_map(|(node, it)| {
            let due = it.as_ref()?.machine.poll_timeout()?.at;
            let ahead = self.ahead[usize::from(node)];
            let at = Time(due.as_micros().saturating_sub(micros(ahead)));
            Some((at, 1, (node, 0), Next::Timer(node)))
        });
        let next = arrivals.chain(timers).min_by_key(|it| (it.0, it.1, it.2));
        next.map(|(at, _, _, next)| (at.max(scene.now), next))
    }

    /// Executes the next event.
    pub(super) fn step(&mut self) -> Result<(), Violation> {
        let Some((at, next)) = self.next() else {
            return Err("recovery: no event is pending".into());
        };
        self.scene.now = at;
        match next {
            Next::Arrival(at) => {
                let id = self.scene.flights[at].id;
                let to = self.scene.flights[at].to;
                self.advance_clock(to);
                self.scene.apply(Step::Deliver(id))?;
            }
            Next::Timer(node) => {
                let clock = self.clock(node);
                self.scene.fire_at(node, clock)?;
            }
        }
        self.look_up()
    }

    fn look_up(&mut self) -> Result<(), Violation> {
        let wants = std::mem::take(&mut self.scene.wants);
        let nodes = (0..self.scene.count()).filter(|node| wants >> node & 1 == 1);
        for node in nodes.filter(|_| self.directory) {
            let mut others = invariants::roots(&self.scene);
            others.retain(|&other| other != node);
            self.scene.found(node, &others)?;
        }
        Ok(())
    }

    pub(super) fn run(&mut self, duration: Duration) -> Result<(), Violation> {
        let end = self.scene.now + duration;
        while self.next().is_some_and(|(at, _)| at <= end) {
            self.step()?;
        }
        self.scene.now = end;
        Ok(())
    }

    /// Runs until `done`, for at most `seconds`. Returns whether `done` held.
    pub(super) fn until(
        &mut self,
        seconds: u64,
        mut done: impl FnMut(&Scene) -> bool,
    ) -> Result<bool, Violation> {
        let end = self.scene.now + Duration::from_secs(seconds);
        while self.scene.now < end {
            if done(&self.scene) {
                return Ok(true);
            }
            self.step()?;
        }
        Ok(false)
    }

    /// Brings all clocks to the present.
    pub(super) fn end(mut self) -> Scene {
        for node in 0..self.scene.count() {
            self.advance_clock(node);
        }
        self.scene
    }

    /// Starts a node at this moment.
    pub(super) fn start(&mut self, node: u8, seed: Option<u8>) -> Result<(), Violation> {
        self.ahead[usize::from(node)] = Duration::ZERO;
        self.scene.start(node, seed)
    }

    fn clock(&self, node: u8) -> Time {
        self.scene.now + self.ahead[usize::from(node)]
    }

    /// Advances the clock of an idle node before a message arrives.
    fn advance_clock(&mut self, node: u8) {
        let at = self.clock(node);
        self.scene.set_clock(node, at);
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// How a scene recovered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Recovery {
    /// Duration of the recovery, in seconds.
    pub(super) seconds: u64,
    /// Whether it needed a directory, because no agent had a contact in another tree.
    pub(super) directory: bool,
    /// Number of nodes and clusters that relocated during the whole schedule.
    pub(super) moves: (u32, u32),
}

/// Checks that, without further faults, all live nodes form one tree and count each other.
pub(super) fn recovers(scene: &Scene) -> Result<Recovery, Violation> {
    recovers_within(scene, TREE_S_MAX)
}

/// Like [`recovers`], with another limit in seconds for forming the tree.
pub(super) fn recovers_within(scene: &Scene, tree_s_max: u64) -> Result<Recovery, Violation> {
    let mut scene = scene.clone();
    scene.side = 0;
    scene.eager = &[];
    let mut rest = Recovery {
        moves: scene.moves,
        ..Recovery::default()
    };
    if scene.alive().next().is_none() {
        return Ok(rest);
    }
    let mut run = FaultFreeRun::new(scene);
    let mut tree_s = 0;
    let mut count_s = 0;
    loop {
        let mut faults = invariants::tree(&run.scene);
        if faults.is_empty() {
            faults = invariants::count(&run.scene);
            count_s += 1;
        } else {
            tree_s += 1;
        }
        if faults.is_empty() {
            rest.moves = run.scene.moves;
            return Ok(rest);
        }
        let lonely =
            tree_s > tree_s_max && !run.directory && invariants::trees_are_unacquainted(&run.scene);
        if lonely && std::env::var("OPUS_STRICT").is_err() {
            run.directory = true;
            rest.directory = true;
            tree_s = 0;
        }
        if tree_s > tree_s_max || count_s > COUNT_S_MAX {
            return Err(format!("recovery: {}", faults.join("; ")));
        }
        run.run(Duration::from_secs(1))?;
        rest.seconds += 1;
    }
}
