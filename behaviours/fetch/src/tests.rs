//! Nodes with stores in memory, in virtual time. Node 0 is the origin.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use opus_core::{
    Contact, NodeId, Offence, OverlayId, Seed, Time,
    testing::{LinkFault, Net, node, test_seed},
};
use opus_net::{AccessLine, LineShape};
use rand::{RngExt as _, seq::IndexedRandom as _};

use crate::{
    Command, Digest, Event, HolderDuty, HolderState, HostingTerms, Message, PART_BYTES, PieceRef,
    Spread,
    manifest::{PIECE_BYTES, Piece},
    wire::{Subject, TransferStep},
};

const APP: OverlayId = OverlayId(7);
const MANIFEST: Digest = Digest([1; 32]);
const PIECES: usize = 200;

struct Volunteers {
    net: Net<Spread>,
    terms: HostingTerms,
    holders: BTreeSet<NodeId>,
    /// The sender of each piece.
    senders: Vec<NodeId>,
    liar: Option<NodeId>,
    /// Offers its pieces, but refuses each request.
    refuser: Option<NodeId>,
    /// Whether the stores drop the pieces that they should write.
    is_disk_stuck: bool,
    content: Vec<Bytes>,
}

/// Every eighth piece ends with a whole part.
fn piece(number: usize) -> Bytes {
    vec![u8::try_from(number).unwrap(); PART_BYTES / 8 * (number % 24 + 1)].into()
}

/// The terms of a spare for a site whose origin and root is node 0.
pub(crate) fn site_terms(copies: usize) -> HostingTerms {
    HostingTerms {
        manifest: MANIFEST,
        copies,
        origin: node(0),
        hosts: None,
        guests: [].into(),
        root: Some(Contact::bare(node(0))),
        epoch: 1,
        duty: HolderDuty::Spare,
        has_content: false,
        is_watched: false,
        is_site: true,
        nodes: 10,
        state: HolderState::default(),
    }
}

impl Volunteers {
    fn new(nodes: u32, copies: usize) -> Self {
        let machines = (0..nodes).map(|it| {
            (
                node(it),
                Spread::new(node(it), Seed::new(test_seed(it.into())).rng()),
            )
        });
        Self {
            net: Net::new(machines),
            terms: site_terms(copies),
            holders: BTreeSet::new(),
            senders: Vec::new(),
            liar: None,
            refuser: None,
            is_disk_stuck: false,
            content: (0..PIECES).map(piece).collect(),
        }
    }

    /// An origin and `copies` holders of full pieces, each with an uplink of `bytes_per_s`.
    fn with_uplinks(copies: u32, pieces: u8, bytes_per_s: u64) -> Self {
        Self::with_rates(copies, pieces, move |_| bytes_per_s)
    }

    fn with_rates(copies: u32, pieces: u8, rate_of: impl Fn(NodeId) -> u64 + 'static) -> Self {
        let mut all = Self::new(copies + 1, copies as usize);
        let full_piece = |number| vec![number; PIECE_BYTES].into();
        all.content = (0..pieces).map(full_piece).collect();

        // The busy links of a sender share its rate equally.
        let mut links: BTreeMap<NodeId, BTreeMap<NodeId, AccessLine>> = BTreeMap::new();
        all.net.set_fault(move |now, from, to, message| {
            let Subject::Transfer(_, TransferStep::Part(_, _, part)) = &message.1 else {
                return LinkFault::Deliver;
            };

            let busy = links.entry(from).or_default();
            busy.retain(|_, link| !link.queue(now).is_zero());
            let sharers = busy.len() + usize::from(!busy.contains_key(&to));

            let idle = || AccessLine::new(LineShape::default().unbounded(), Seed::new(0));
            let link = busy.entry(to).or_insert_with(idle);
            link.shape.bytes_per_s = Some(rate_of(from) / sharers as u64);
            LinkFault::Late(link.send(now, part.len()).unwrap() - now)
        });
        all
    }

    fn sent_by(&self, id: NodeId) -> usize {
        self.senders.iter().filter(|&&sender| sender == id).count()
    }

    /// Returns the nodes besides the origin that have the whole content afterwards.
    fn run(&mut self, seconds: u32) -> Vec<NodeId> {
        for _ in 0..20 * seconds {
            self.net.ids().into_iter().for_each(|id| self.follow(id));
            self.net.run_for(Duration::from_millis(50));
            for (_, id, event) in std::mem::take(&mut self.net.events) {
                if let Event::Read(to, at, _) = event {
                    let number = at.number + usize::from(self.liar == Some(id));
                    let bytes = self.content[number % self.content.len()].clone();
                    let bytes = (self.refuser != Some(id)).then_some(bytes);
                    self.senders.push(id);
                    self.net.command(id, Command::Send(to, at, bytes));
                } else if let Event::Write(at, bytes) = event {
                    assert!(bytes == self.content[at.number], "a wrong piece was stored");
                    if !self.is_disk_stuck {
                        self.net.command(id, Command::Written(at));
                    }
                }
            }
        }
        self.net
            .ids()
            .into_iter()
            .filter(|&id| id != node(0) && self.is_whole(id))
            .collect()
    }

    fn follow(&mut self, id: NodeId) {
        let mut terms = self.terms.clone();
        if id == node(0) {
            terms.duty = HolderDuty::Origin;
        }
        terms.state.is_whole = self.is_whole(id);
        terms.state.serving = self.is_whole(id).then_some(MANIFEST);
        self.net.command(
            id,
            Command::Follow(Contact::bare(id), [(APP, terms)].into()),
        );
        if self.net.machine(id).holding(APP).unwrap().duty() < HolderDuty::Spare
            && self.holders.insert(id)
        {
            let pieces = self.content.iter();
            let pieces = pieces.map(|bytes| (Piece::of(bytes), id == node(0)));
            self.net
                .command(id, Command::Inventory(APP, pieces.collect()));
        }
    }

    fn is_whole(&self, id: NodeId) -> bool {
        self.holders.contains(&id) && self.net.machine(id).holding(APP).unwrap().is_complete()
    }
}

#[test]
fn eight_holders_get_all_while_the_origin_sends_it_once() {
    let mut all = Volunteers::new(12, 8);
    assert_eq!(all.run(10).len(), 8);
    assert_eq!(
        all.senders.iter().filter(|&&it| it == node(0)).count(),
        PIECES
    );
    assert_eq!(all.senders.len(), 8 * PIECES);
    assert!(
        all.net
            .machine(node(0))
            .holding(APP)
            .unwrap()
            .is_relieved(all.net.now())
    );
}

#[test]
fn holders_fill_the_line_of_the_origin_with_one_copy() {
    // One copy takes 42 s.
    let mut all = Volunteers::with_uplinks(4, 40, 250_000);
    assert_eq!(all.run(55).len(), 4);
    assert!(all.sent_by(node(0)) <= 44, "{}", all.sent_by(node(0)));
}

#[test]
fn fast_origin_does_not_leave_its_holders_to_their_slow_lines() {
    // Each holder would need 130 s to pass on its half.
    let rate_of = |id| if id == node(0) { 20_000_000 } else { 250_000 };
    let mut all = Volunteers::with_rates(2, 250, rate_of);
    assert_eq!(all.run(45).len(), 2);
}

#[test]
fn pieces_that_outlive_their_requests_are_sent_once() {
    // One piece takes 22 s.
    let mut all = Volunteers::with_uplinks(1, 8, 12_000);
    assert_eq!(all.run(185).len(), 1);
    assert_eq!(all.sent_by(node(0)), 8);
}

#[test]
fn requests_to_a_fast_holder_fit_its_queue() {
    let mut all = Volunteers::with_uplinks(1, 60, 100_000_000);
    let (mut open, peak) = (0, Rc::new(Cell::new(0)));
    let seen = Rc::clone(&peak);
    all.net.lose_if(move |_, _, _, message| {
        if let Subject::Transfer(_, step) = &message.1 {
            open += usize::from(matches!(step, TransferStep::Get(..)));
            open -= usize::from(matches!(step, TransferStep::Part(_, PIECE_BYTES, _)));
        }
        seen.set(open.max(seen.get()));
        false
    });

    assert_eq!(all.run(5).len(), 1);
    assert_eq!(peak.get() * PIECE_BYTES, crate::WINDOW_BYTES_MAX);
}

#[test]
fn origin_supplies_what_a_holder_offers_but_refuses() {
    let mut all = Volunteers::new(3, 2);
    all.refuser = Some(node(1));
    assert_eq!(all.run(15).len(), 2);
}

#[test]
fn origin_repairs_a_damaged_piece_from_a_holder() {
    let mut all = Volunteers::new(2, 1);
    all.run(5);
    all.net
        .command(node(0), Command::Need(APP, Digest::of(&piece(9))));
    assert!(!all.is_whole(node(0)));

    all.run(2);
    assert!(all.is_whole(node(0)));
    assert_eq!(all.sent_by(node(1)), 1);
}

#[test]
fn unconfirmed_writes_stop_requests_and_are_repeated() {
    let mut all = Volunteers::new(2, 1);
    all.is_disk_stuck = true;
    assert_eq!(all.run(10), []);
    assert!(all.senders.len() < PIECES / 2);

    all.is_disk_stuck = false;
    assert_eq!(all.run(30).len(), 1);
}

#[test]
fn waiting_holders_leave_half_of_the_lowest_pace_to_pieces() {
    let mut all = Volunteers::new(9, 8);
    let sent = Rc::new(Cell::new(0));
    let count = Rc::clone(&sent);
    all.net.lose_if(move |_, from, _, message| {
        let is_part = matches!(message.1, Subject::Transfer(_, TransferStep::Part(..)));
        if from == node(0) && !is_part {
            count.set(count.get() + opus_core::codec::encode(message).len());
        }
        is_part
    });
    all.run(5);
    sent.set(0);
    all.run(20);
    assert!(sent.get() < 20 * 6_000, "{sent:?}");
}

#[test]
fn copies_are_replaced_after_origin_holder_and_root_crash() {
    let mut all = Volunteers::new(7, 2);
    let first = all.run(5);
    all.net.crash(node(0));
    all.terms.root = Some(Contact::bare(first[0]));
    assert_eq!(all.run(60), first);
    all.net.crash(first[1]);
    let second = all.run(20);
    assert_eq!(second.len(), 2);
    all.net.crash(first[0]);
    all.terms.root = second
        .into_iter()
        .find(|it| *it != first[0])
        .map(Contact::bare);
    assert_eq!(all.run(10).len(), 2);
}

#[test]
fn spare_reports_to_a_restarted_root() {
    let mut all = Volunteers::new(3, 1);
    let holders = all.run(10);
    all.net.crash(holders[0]);
    all.net.crash(node(0));
    all.net
        .insert(node(0), Spread::new(node(0), Seed::new(1).rng()));
    all.holders.remove(&node(0));
    all.terms.epoch += 1;
    assert_eq!(all.run(10).len(), 1);
}

#[test]
fn dead_spares_do_not_delay_a_replacement() {
    for survivor in 0..6 {
        let mut all = Volunteers::new(8, 1);
        let holders = all.run(20);
        let mut spares = all.net.ids().split_off(1);
        spares.retain(|it| !holders.contains(it));
        let survivor = spares.remove(survivor);
        all.net.disconnect(node(0), survivor);
        for dead in [spares, holders].concat() {
            all.net.crash(dead);
        }
        assert_eq!(all.run(18), [survivor]);
    }
}

#[test]
#[ignore = "slow"]
fn copies_settle_after_random_crashes_losses_and_roots() {
    for seed in 0..8 {
        let mut rng = Seed::new(test_seed(seed)).rng();
        let mut all = Volunteers::new(9, 3);
        let mut dice = Seed::new(rng.random()).rng();
        all.net
            .lose_if(move |now, _, _, _| now < Time::from_secs(40) && dice.random_bool(0.2));
        for _ in 0..4 {
            all.run(rng.random_range(1..10));
            all.net.crash(*all.net.ids()[1..].choose(&mut rng).unwrap());
            all.terms.root = all.net.ids().choose(&mut rng).copied().map(Contact::bare);
        }
        let mut whole = all.run(90);
        whole.retain(|&id| all.net.machine(id).holding(APP).unwrap().duty() == HolderDuty::Copy);
        assert_eq!(whole.len(), 3, "seed {seed}");
        assert!(all.net.penalties.is_empty());
    }
}

#[test]
fn content_arrives_despite_lying_mute_and_lossy_holders() {
    let mut all = Volunteers::new(6, 5);
    all.liar = Some(node(1));
    let mut count = 0;
    all.net.lose_if(move |_, from, _, message| {
        count += 1;
        count % 50 == 0
            || from == node(2) && matches!(message.1, Subject::Transfer(_, TransferStep::Part(..)))
    });
    assert_eq!(all.run(120).len(), 5);
    let offences: BTreeSet<_> = all.net.penalties.iter().map(|it| (it.2, it.3)).collect();
    assert_eq!(offences, [(node(1), Offence::Forged)].into());
}

#[test]
fn strangers_get_neither_private_pieces_nor_rosters_nor_logs() {
    let mut all = Volunteers::new(4, 3);
    all.terms.hosts = Some([node(0), node(2)].into());
    assert_eq!(all.run(10), [node(2)]);
    assert_eq!(
        all.net
            .machine(node(1))
            .holding(APP)
            .unwrap()
            .roster()
            .unwrap()
            .1
            .holders,
        []
    );
    for (from, events) in [(node(1), 0), (node(0), 2)] {
        for subject in [
            Subject::Transfer(MANIFEST, TransferStep::Get(1, false)),
            Subject::Logs(0),
        ] {
            all.net.receive(node(2), from, Message(APP, subject));
        }
        assert_eq!(all.net.events.len(), events);
    }
}

#[test]
fn guest_gets_no_piece_of_a_site_that_any_member_may_hold() {
    let mut all = Volunteers::new(4, 3);
    all.terms.guests = [node(1), node(3)].into();
    assert_eq!(all.run(10), [node(2)]);

    let request = Subject::Transfer(MANIFEST, TransferStep::Get(1, false));
    all.net.receive(node(2), node(1), Message(APP, request));
    assert!(all.net.events.is_empty());
}

#[test]
fn removed_host_gets_neither_offers_nor_a_piece_that_was_being_read() {
    let mut all = Volunteers::new(2, 1);
    all.terms.hosts = Some([node(0), node(1)].into());
    assert_eq!(all.run(10), [node(1)]);

    let sent = Rc::new(Cell::new(0));
    let counted = Rc::clone(&sent);
    all.net.set_fault(move |_, from, _, message| {
        let is_content = from == node(0) && matches!(message.1, Subject::Transfer(..));
        counted.set(counted.get() + u32::from(is_content));
        LinkFault::Deliver
    });

    for is_host in [true, false] {
        if !is_host {
            all.terms.hosts = Some([node(0)].into());
            all.follow(node(0));
        }
        sent.set(0);

        // The manifest is a piece like the others.
        let first = PieceRef {
            app: APP,
            manifest: MANIFEST,
            number: 0,
        };
        let ask = Message(APP, Subject::Transfer(MANIFEST, TransferStep::Ask(false)));
        all.net.receive(node(0), node(1), ask);
        all.net
            .command(node(0), Command::Send(node(1), first, Some(piece(0))));
        assert_eq!(sent.get(), if is_host { 2 } else { 0 });
    }
}

/// Follows 100 sites at all nodes for some time. A node has a site whole once it must hold it.
fn run_many(all: &mut Volunteers, seconds: u32) {
    for _ in 0..seconds {
        for id in all.net.ids() {
            let terms_of = |app| {
                let mut terms = all.terms.clone();
                terms.duty = if id == terms.origin {
                    HolderDuty::Origin
                } else {
                    HolderDuty::Spare
                };
                let holding = all.net.machine(id).holding(app);
                terms.state.is_whole =
                    holding.is_some_and(|holding| holding.duty() < HolderDuty::Spare);
                terms.state.serving = terms.state.is_whole.then_some(MANIFEST);
                (app, terms)
            };
            let apps = (0..100).map(OverlayId).map(terms_of).collect();
            all.net
                .command(id, Command::Follow(Contact::bare(id), apps));
        }
        all.net.run_for(Duration::from_secs(1));
    }
}

/// The number of copies at the nodes that run.
fn count_copies(all: &Volunteers) -> usize {
    let reports = all
        .net
        .ids()
        .into_iter()
        .flat_map(|id| all.net.machine(id).own_reports());
    reports
        .filter(|(_, report)| report.duty == HolderDuty::Copy)
        .count()
}

#[test]
fn idle_sites_share_their_reports_and_lost_copies_are_replaced() {
    let mut all = Volunteers::new(4, 2);
    all.terms.root = Some(Contact::bare(node(1)));
    run_many(&mut all, 30);
    let sent = Rc::new(Cell::new(0));
    let count = Rc::clone(&sent);
    all.net.lose_if(move |_, _, _, message| {
        count.set(count.get() + opus_core::codec::encode(message).len());
        false
    });

    run_many(&mut all, 60);
    assert!(sent.get() < 60 * 400, "{sent:?}");
    assert_eq!(count_copies(&all), 200);
    assert!(
        all.net
            .machine(node(0))
            .holding(APP)
            .unwrap()
            .is_relieved(all.net.now())
    );

    all.net.crash(node(2));
    assert!(count_copies(&all) < 200);
    run_many(&mut all, 20);
    assert_eq!(count_copies(&all), 200);
}
