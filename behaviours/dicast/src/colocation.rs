//! Co-location of the nodes that share a label.
//!
//! Each level-1 agent with labelled members looks up the label in the directory and asks the listed
//! agents for their counts. The smaller group joins the larger: member by member, or as a whole
//! cluster if it has no other members. The largest group publishes its location, and new nodes
//! start there. Once d nodes of a label share a cluster with others, they split off into a
//! dedicated cluster.
//!
//! Only replies from agents that the directory lists, directly or through a deputy, move members.
//! Any other peer can at most trigger a lookup.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{ClusterRef, Contact, NodeId, Time};
use rand::RngExt;

use crate::{
    Event, Message, Name,
    cluster::{SEATS_MAX, nodes_max},
    ctx::Ctx,
    label::{self, Gather, Kin, Label},
    membership::relocation::Scout,
    timer::{PAUSES, doubled},
};

/// Range of the delay before the first lookup of a label, as a fraction of the announcement
/// interval.
const SOON: (f64, f64) = (0.02, 0.1);

/// Delay between a lookup and the publication, which is cancelled if a larger group is found.
const LOOKED: Duration = Duration::from_secs(2);

/// Interval at which the instruction to move is repeated.
const AGAIN: Duration = Duration::from_secs(4);

/// Directory contacts asked per lookup, and the limit including the agents that they refer to.
const ASKED: usize = 2;

const ASKED_MAX: usize = 4;

/// Lookups without any move after which this agent publishes anyway, because the larger group may
/// be a false claim.
const IDLE_MAX: u32 = 4;

/// Lookups per heartbeat; further labels wait for the next one.
const LOOKS_MAX: usize = 4;

/// First interval between lookups, as a fraction of the announcement interval. It is short, so that
/// groups separated while the tree formed unite soon.
const FIRST: f64 = 0.25;

/// A level-1 agent's searches for the other nodes of its members' labels.
#[derive(Clone, Debug, Default)]
pub(crate) struct Colocation {
    /// One search per label in the roster.
    searches: BTreeMap<Label, Watch>,
}

/// An agent's search for the other nodes of one label.
#[derive(Clone, Debug)]
struct Watch {
    look_at: Time,
    looks: u32,
    publish_at: Option<Time>,
    asked: Vec<NodeId>,
    /// Whether this agent has the label and must follow its members to the larger group.
    away: bool,
    /// When members were last sent to a sibling.
    told_at: Time,
    /// When an unsolicited message last reported a larger group.
    hinted_at: Time,
    /// The parent's id and whether the cluster was dedicated when the search started.
    at: (Option<u64>, bool),
    /// The group's size at the last lookup; `idle` counts the consecutive lookups without a change.
    nodes: u32,
    idle: u32,
}

/// The size and location of a label's local group.
struct Home {
    /// See [`Kin::nodes`].
    nodes: u32,
    cluster: ClusterRef,
    agent: Contact,
    /// Id of the parent cluster.
    above: Option<u64>,
    /// The parent's agent, if the cluster is dedicated to the label.
    parent: Option<Contact>,
}

impl Home {
    fn kin(&self, label: Label, asks: bool) -> Kin {
        Kin {
            label,
            nodes: self.nodes,
            cluster: self.cluster,
            agent: self.agent.clone(),
            parent: self.parent.clone(),
            asks,
        }
    }
}

impl Colocation {
    /// Advances the search for each label in the cluster. Called once per heartbeat.
    pub(crate) fn advance_searches(&mut self, ctx: &mut Ctx, now: Time) {
        let post = ctx
            .tree
            .posts
            .get(&1)
            .filter(|_| ctx.tree.leaving_since.is_none());
        let groups = post.map_or_else(BTreeMap::new, |post| label::groups(&post.view.roster));
        self.searches.retain(|label, _| groups.contains_key(label));
        let mut looks = 0;
        for label in groups.into_keys() {
            self.restart_if_outdated(ctx, now, label);
            if self.send_to_dedicated_sibling(ctx, now, label) {
                continue;
            }
            let watch = self.searches.get_mut(&label);
            let publishes = watch.and_then(|watch| watch.publish_at.take_if(|at| now >= *at));
            if publishes.is_some() {
                publish_label(ctx, label);
            }
            let due = self
                .searches
                .get(&label)
                .is_some_and(|watch| now >= watch.look_at);
            if due && looks < LOOKS_MAX {
                looks += 1;
                self.look_up(ctx, now, label);
            }
        }
    }

    fn look_up(&mut self, ctx: &mut Ctx, now: Time, label: Label) {
        let draw = ctx.rng.random_range(PAUSES.0..PAUSES.1);
        let (first, longest) = (
            ctx.config.discovery.announce_interval.mul_f64(FIRST),
            ctx.config.discovery.publish_interval,
        );
        let nodes = local_group(ctx, label).map_or(0, |home| home.nodes);
        let Some(watch) = self.searches.get_mut(&label) else {
            return;
        };
        let pause = doubled(first, watch.looks, longest);
        watch.look_at = now + pause.mul_f64(draw);
        watch.looks = watch.looks.saturating_add(1);
        watch.publish_at = Some(now + LOOKED);
        watch.asked.clear();
        watch.idle = if watch.nodes == nodes {
            watch.idle + 1
        } else {
            0
        };
        watch.nodes = nodes;
        ctx.emit(Event::Want(Name::Label(label)));
    }

    /// Restarts the search if the parent or the dedication changed, or if more than half of the
    /// group has left.
    fn restart_if_outdated(&mut self, ctx: &mut Ctx, now: Time, label: Label) {
        let Some(home) = local_group(ctx, label) else {
            return;
        };
        let at = (home.above, home.parent.is_some());
        let holds = |watch: &Watch| watch.at == at && home.nodes >= watch.nodes / 2;
        if self.searches.get(&label).is_some_and(holds) {
            return;
        }
        let soon = ctx.rng.random_range(SOON.0..SOON.1);
        let watch = Watch {
            at,
            look_at: now + ctx.config.discovery.announce_interval.mul_f64(soon),
            looks: 0,
            publish_at: None,
            asked: Vec::new(),
            told_at: Time::ZERO,
            hinted_at: Time::ZERO,
            away: false,
            nodes: 0,
            idle: 0,
        };
        self.searches.insert(label, watch);
    }

    /// Sends a label's members from a shared cluster to a dedicated sibling. Returns whether there
    /// is one.
    fn send_to_dedicated_sibling(&mut self, ctx: &mut Ctx, now: Time, label: Label) -> bool {
        let own = local_group(ctx, label).is_some_and(|home| home.parent.is_some());
        let up = ctx.tree.posts.get(&1).and_then(|post| post.up.as_ref());
        let beside = up.and_then(|up| {
            let beside = up
                .siblings()
                .find(|(_, seat)| seat.marks().label == Some(label));
            beside.map(|(_, seat)| seat.contact.clone())
        });
        let Some(agent) = beside.filter(|_| !own) else {
            return false;
        };
        let watch = self.searches.get_mut(&label);
        if let Some(watch) = watch.filter(|it| now.since(it.told_at) >= AGAIN) {
            watch.told_at = now;
            self.send_members(ctx, now, label, &agent);
        }
        true
    }

    /// Handles the directory's contacts for a label, of which the first is an agent.
    pub(crate) fn on_label_contacts(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        label: Label,
        contacts: &[Contact],
    ) {
        let me = ctx.id();
        let Some(post) = ctx.tree.posts.get(&1) else {
            return;
        };
        if contacts.first().is_none_or(|agent| agent.id == me) {
            return;
        }
        let roster = &post.view.roster;
        let others = contacts
            .iter()
            .filter(|it| it.id != me && roster.find(it.id).is_none());
        let others: Vec<Contact> = others.take(ASKED).cloned().collect();
        for to in others {
            self.request_count(ctx, now, label, &to);
        }
    }

    /// Asks a contact for the size of its group.
    fn request_count(&mut self, ctx: &mut Ctx, now: Time, label: Label, whom: &Contact) {
        let (Some(home), Some(watch)) = (local_group(ctx, label), self.searches.get_mut(&label))
        else {
            return;
        };
        if watch.asked.len() < ASKED_MAX && !watch.asked.contains(&whom.id) {
            watch.asked.push(whom.id);
            ctx.send_to(now, whom, Message::Kin(home.kin(label, true)));
        }
    }

    pub(crate) fn on_label_count(
        &mut self,
        ctx: &mut Ctx,
        relocation: &mut Scout,
        now: Time,
        from: NodeId,
        kin: &Kin,
    ) {
        let label = kin.label;
        let Some(home) = local_group(ctx, label) else {
            return;
        };
        if kin.asks {
            ctx.send(now, from, Message::Kin(home.kin(label, false)));
        }
        let apart = ctx.config.discovery.query_interval;
        let Some(watch) = self.searches.get_mut(&label) else {
            return;
        };
        let ours = home.kin(label, false);
        let together = ours.parent.is_some() && parent_of(&ours) == parent_of(kin);
        if together || ours.cluster.id == kin.cluster.id {
            watch.publish_at.take_if(|_| !kin.asks);
            return;
        }
        let more = rank(kin) > rank(&ours);
        if kin.asks {
            if more && now.since(watch.hinted_at) >= apart {
                // The sender publishes once it has the reply, and the next lookup finds it.
                watch.hinted_at = now;
                watch.look_at = watch.look_at.min(now + AGAIN);
            }
            return;
        }
        if !watch.asked.contains(&from) {
            return;
        }
        if from != kin.agent.id {
            // A deputy knows too little about the parent cluster.
            self.request_count(ctx, now, label, &kin.agent);
        } else if more && watch.idle < IDLE_MAX {
            watch.publish_at = None;
            watch.look_at = watch.look_at.min(now + AGAIN);
            self.join_larger_group(ctx, relocation, now, kin);
        } else if !more {
            watch.away = false;
            watch.publish_at = Some(now);
        }
    }

    /// Moves a label's members to the larger group, or the whole cluster if it has no other
    /// members.
    fn join_larger_group(&mut self, ctx: &mut Ctx, relocation: &mut Scout, now: Time, kin: &Kin) {
        let post = ctx.tree.posts.get(&1);
        let alone = post.is_some_and(|post| label::common(&post.view.roster) == Some(kin.label));
        match kin.parent.as_ref().filter(|_| alone) {
            Some(parent) => relocation.follow_label(ctx, now, parent),
            None => self.send_members(ctx, now, kin.label, &kin.agent),
        }
    }

    /// Instructs the members of a label to join `agent`. This node follows after it has transferred
    /// its role.
    fn send_members(&mut self, ctx: &mut Ctx, now: Time, label: Label, agent: &Contact) {
        let me = ctx.id();
        let Some(post) = ctx.tree.posts.get(&1) else {
            return;
        };
        let alone = label::common(&post.view.roster) == Some(label);
        let gather = Gather {
            tag: post.view.cluster.tag(),
            label,
            agent: agent.clone(),
        };
        let seats = post.view.roster.iter();
        let of_label = seats.filter(|(_, seat)| seat.marks().label == Some(label));
        let members: Vec<NodeId> = of_label.map(|(_, seat)| seat.id()).collect();
        for to in members {
            if to != me {
                ctx.send(now, to, Message::Gather(gather.clone()));
            } else if let Some(watch) = self.searches.get_mut(&label).filter(|_| !alone) {
                watch.away = true;
            }
        }
    }

    /// Whether this node must transfer its level-1 role to follow the other nodes of its label.
    pub(crate) fn has_to_follow(&self, ctx: &Ctx, level: u8) -> bool {
        let ours = ctx.me.label.and_then(|label| self.searches.get(&label));
        level == 1 && ours.is_some_and(|watch| watch.away)
    }
}

/// Whether the cluster at `level` admits a node with this label. A tree of one cluster admits
/// all.
pub(crate) fn admits(ctx: &Ctx, level: u8, label: Option<Label>) -> bool {
    level > 1 || ctx.tree.is_root(level) || ctx.flags_of_role(level).lets_in(label)
}

/// Returns the slots to split off when d or more members of a label share the cluster with
/// others: either that group or the others. Returns `None` if the others would fit nowhere, or
/// if no departing member is fit.
pub(crate) fn slots_to_split_off(ctx: &Ctx, level: u8) -> Option<Vec<u8>> {
    let post = ctx.tree.posts.get(&level).filter(|_| level == 1)?;
    let (size_min, roster) = (ctx.config.size_min, &post.view.roster);
    label::groups(roster)
        .into_iter()
        .find_map(|(label, group)| {
            let others = roster.len() - group.len();
            let room = others >= size_min || others > 0 && sibling_has_capacity(ctx, others);
            if group.len() < size_min || !room || others == 0 {
                return None;
            }
            let away: Vec<u8> = if ctx.me.label == Some(label) {
                let others = roster.iter().map(|(slot, _)| slot);
                others.filter(|slot| !group.contains(slot)).collect()
            } else {
                group
            };
            let fit = |slot: &u8| roster.get(*slot).is_some_and(|seat| seat.marks().fit);
            away.iter().any(fit).then_some(away)
        })
}

/// Whether a sibling of the level-1 cluster could admit this many nodes without a label.
fn sibling_has_capacity(ctx: &Ctx, nodes: usize) -> bool {
    let up = ctx.tree.posts.get(&1).and_then(|post| post.up.as_ref());
    up.is_some_and(|up| {
        let mut others = up.siblings();
        others
            .any(|(_, seat)| seat.marks().lets_in(None) && seat.size as usize + nodes <= SEATS_MAX)
    })
}

fn publish_label(ctx: &mut Ctx, label: Label) {
    let Some(post) = ctx.tree.posts.get(&1) else {
        return;
    };
    ctx.emit(Event::Publish {
        name: Name::Label(label),
        contacts: post.view.ancestor().posts().cloned().collect(),
    });
}

/// Describes a label's group in the level-1 cluster that this node leads or belongs to.
fn local_group(ctx: &Ctx, label: Label) -> Option<Home> {
    let post = ctx.tree.posts.get(&1);
    let leaf = ctx.tree.leaf.as_ref().map(|leaf| &leaf.view);
    let view = post.map(|post| &post.view).or(leaf)?;
    let up = post.and_then(|post| post.up.as_ref());
    let own = ctx.flags_of_role(1).label == Some(label);
    let theirs = up.filter(|_| own);
    let siblings = theirs.map_or(0, |up| {
        let kin = up
            .siblings()
            .filter(|(_, seat)| seat.marks().label == Some(label));
        kin.fold(0, |sum: u32, (_, seat)| sum.saturating_add(seat.size))
    });
    let here = u32::try_from(label::count(&view.roster, label)).unwrap_or(u32::MAX);
    Some(Home {
        nodes: here.saturating_add(siblings),
        cluster: view.cluster,
        agent: view.agent.clone(),
        above: up.map(|up| up.view.cluster.id),
        parent: theirs.map(|up| up.view.agent.clone()),
    })
}

fn parent_of(kin: &Kin) -> Option<NodeId> {
    kin.parent.as_ref().map(|parent| parent.id)
}

/// Orders two groups; the lower one moves. Dedicated clusters rank above shared ones, then larger
/// groups above smaller ones. The parent's id breaks ties, so that siblings move together.
fn rank(kin: &Kin) -> (bool, u32, NodeId) {
    let whose = parent_of(kin).unwrap_or(kin.agent.id);
    // Clamp the claimed size to what fits below one parent.
    (kin.parent.is_some(), kin.nodes.min(nodes_max(3)), whose)
}
