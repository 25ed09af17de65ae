//! The roles of a source and its standbys under failures.

use proptest::prelude::*;

use super::*;

const SEGMENT: Duration = Duration::from_secs(2);
const CONFIRMED: Survey = Survey {
    node: NodeEvidence::Joined,
    relays: RelayEvidence::Answered,
    is_on_air: false,
};

fn id(index: u32) -> NodeId {
    NodeId::from_index(index)
}

fn at(next: u64) -> Position {
    Position { event: 1, next }
}

/// One `start`, whose surveys end after one step of 50 ms.
struct Program {
    takeover: Takeover,
    now: Instant,
    me: NodeId,
    others: Vec<NodeId>,
    edge: Option<Edge>,
    supply: Supply,
    is_known: bool,
    survey: Survey,
    /// The position that a survey reveals.
    at_relays: Option<u64>,
}

impl Program {
    fn new(me: u32, others: &[u32]) -> Self {
        let now = Instant::now();
        Self {
            takeover: Takeover::new(now),
            now,
            me: id(me),
            others: others.iter().copied().map(id).collect(),
            edge: None,
            supply: Supply::Segment(now),
            is_known: false,
            survey: CONFIRMED,
            at_relays: None,
        }
    }

    /// A standby that has just received segment 9 from source 1.
    fn standby(me: u32, others: &[u32]) -> Self {
        let mut program = Self::new(me, others);
        program.hear(1, 10);
        assert_eq!(program.run(1_000), Some((Decision::StandBy, 50)));
        program
    }

    /// A source that has sent up to `next`.
    fn source(me: u32, other: u32, next: u64) -> Self {
        let mut program = Self::new(me, &[other]);
        assert_eq!(program.run(9_000).unwrap().0, Decision::TakeOver);
        program.takeover.handle_sent(at(next));
        program.hear(me, next);
        program
    }

    fn hear(&mut self, source: u32, next: u64) {
        self.edge = Some(Edge {
            position: at(next),
            source: id(source),
            duration: SEGMENT,
            has_ended: false,
        });
        self.takeover.handle_edge(self.now, self.edge);
    }

    /// Runs for up to `ms`. Returns the first change of role, and after how many ms it came.
    fn run(&mut self, ms: u64) -> Option<(Decision, u64)> {
        (50..=ms).step_by(50).find_map(|elapsed| {
            self.now += Duration::from_millis(50);
            let situation = Situation {
                me: self.me,
                others: &self.others,
                edge: self.edge,
                supply: self.supply,
                is_known: self.is_known,
            };
            let action = self.takeover.poll(self.now, &situation)?;
            if matches!(action, Decision::TakeOver | Decision::StandBy) {
                return Some((action, elapsed));
            }
            if let Some(next) = self.at_relays {
                self.hear(1, next);
            }
            self.takeover.handle_survey(self.survey);
            None
        })
    }
}

#[test]
fn first_program_listens_and_then_goes_on_the_air() {
    assert_eq!(
        Program::new(1, &[]).run(9_000),
        Some((Decision::TakeOver, 1_600))
    );
}

#[test]
fn lower_id_goes_first_when_two_start_together() {
    let (_, first) = Program::new(1, &[2]).run(9_000).unwrap();
    let mut second = Program::new(2, &[1]);
    assert_eq!(second.run(first + 500), None);
    second.hear(1, 1);
    assert_eq!(second.run(50), Some((Decision::StandBy, 50)));
}

#[test]
fn newcomer_waits_while_a_source_may_exist() {
    for (others, relays, is_on_air, ms) in [
        (&[2][..], RelayEvidence::Absent, false, 5_500),
        (&[], RelayEvidence::Silent, false, 5_500),
        (&[], RelayEvidence::Answered, true, 31_500),
    ] {
        let mut newcomer = Program::new(1, others);
        newcomer.survey = Survey {
            relays,
            is_on_air,
            ..CONFIRMED
        };
        assert_eq!(newcomer.run(ms), None);
        assert_eq!(newcomer.run(1_000).unwrap().0, Decision::TakeOver);
    }
}

fn alone(uptime_s: u64, has_bootstrap: bool) -> NodeEvidence {
    NodeEvidence::Alone {
        uptime: Duration::from_secs(uptime_s),
        has_bootstrap,
    }
}

#[test]
fn newcomer_listens_only_once_its_node_has_joined() {
    for (node, is_known) in [
        (alone(1, false), true),
        (alone(600, true), false),
        (NodeEvidence::Joining, false),
    ] {
        let mut newcomer = Program::new(1, &[]);
        newcomer.is_known = is_known;
        newcomer.survey.node = node;
        newcomer.survey.relays = RelayEvidence::Absent;
        assert_eq!(newcomer.run(60_000), None, "{node:?}");
        newcomer.survey.node = NodeEvidence::Joined;
        assert_eq!(newcomer.run(1_500), None, "{node:?}");
        assert_eq!(newcomer.run(500).unwrap().0, Decision::TakeOver);
    }
}

#[test]
fn node_without_peers_can_still_have_a_source() {
    for (node, is_known, relays) in [
        (alone(1, false), false, RelayEvidence::Absent),
        (alone(10, false), true, RelayEvidence::Absent),
        (alone(10, true), true, RelayEvidence::Answered),
    ] {
        let mut first = Program::new(1, &[]);
        first.is_known = is_known;
        first.survey.node = node;
        first.survey.relays = relays;
        assert_eq!(first.run(9_000), Some((Decision::TakeOver, 1_600)));
    }
}

#[test]
fn standby_takes_over_when_a_segment_is_overdue() {
    let mut standby = Program::standby(2, &[1]);
    assert_eq!(standby.run(9_000), Some((Decision::TakeOver, 3_200)));
    let mut standby = Program::standby(2, &[1]);
    standby.others.clear();
    assert_eq!(standby.run(9_000), Some((Decision::TakeOver, 2_700)));
    let mut second = Program::standby(3, &[1, 2]);
    assert_eq!(second.run(9_000), Some((Decision::TakeOver, 4_200)));
}

#[test]
fn standby_with_a_slow_link_stays_a_standby() {
    let mut standby = Program::standby(2, &[1]);
    for next in 11..40 {
        standby.at_relays = Some(next);
        assert_eq!(standby.run(2_000), None);
    }
}

#[test]
fn isolated_standby_waits_longer_and_needs_its_node() {
    let mut standby = Program::standby(2, &[1]);
    standby.survey.relays = RelayEvidence::Silent;
    standby.survey.node = NodeEvidence::Down;
    assert_eq!(standby.run(60_000), None);
    standby.survey.node = NodeEvidence::Joined;
    assert_eq!(standby.run(4_000), None);
    assert_eq!(standby.run(1_000).unwrap().0, Decision::TakeOver);
}

#[test]
fn roles_stay_when_both_encoders_stall_and_resume() {
    let mut standby = Program::standby(2, &[1]);
    standby.supply = Supply::Nothing;
    assert_eq!(standby.run(60_000), None);
    standby.supply = Supply::Segment(standby.now + tolerance(SEGMENT));
    assert_eq!(standby.run(500), None);
    standby.hear(1, 11);
    assert_eq!(standby.run(2_000), None);
}

#[test]
fn restarted_source_continues_at_once() {
    let mut restarted = Program::new(1, &[2]);
    restarted.hear(1, 10);
    assert_eq!(restarted.run(9_000), Some((Decision::TakeOver, 100)));
}

#[test]
fn paused_source_becomes_the_standby_if_it_was_replaced() {
    for (at_relays, action) in [(Some(20), Decision::StandBy), (None, Decision::TakeOver)] {
        let mut source = Program::source(0, 1, 10);
        source.now += Duration::from_secs(20);
        source.at_relays = at_relays;
        source.run(50);
        assert!(!source.takeover.is_source());
        assert_eq!(source.run(1_000).unwrap().0, action);
    }
}

#[test]
fn source_without_its_node_goes_on_if_no_standby_does() {
    let mut source = Program::source(0, 1, 10);
    source.survey.node = NodeEvidence::Down;
    source.takeover.handle_pause(source.now);
    assert_eq!(source.run(3_000), None);
    assert_eq!(source.run(1_000).unwrap().0, Decision::TakeOver);
}

#[test]
fn source_yields_when_relays_have_later_numbers() {
    let mut source = Program::source(0, 1, 10);
    source.at_relays = Some(500);
    assert_eq!(source.run(9_000).unwrap().0, Decision::StandBy);
}

#[test]
fn standby_ends_the_event_only_if_the_source_does_not() {
    let mut standby = Program::standby(2, &[1]);
    standby.supply = Supply::End;
    assert_eq!(standby.run(60_000), Some((Decision::TakeOver, 12_000)));
    let mut standby = Program::standby(2, &[1]);
    standby.supply = Supply::End;
    standby.edge.as_mut().unwrap().has_ended = true;
    assert_eq!(standby.run(60_000), None);
}

proptest! {
    #[test]
    fn exactly_one_of_two_sources_yields(a in 1..5_u64, b in 1..5_u64) {
        let (mut low, mut high) = (Program::source(1, 2, a), Program::source(2, 1, b));
        low.takeover.handle_rival(id(1), id(2), at(b));
        high.takeover.handle_rival(id(2), id(1), at(a));
        prop_assert_eq!(low.takeover.is_source(), a >= b);
        prop_assert_eq!(high.takeover.is_source(), a < b);
    }
}
