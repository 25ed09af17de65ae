//! Co-location of the nodes that share a label.
//!
//! Each level-1 agent with labelled members looks up the label in the directory and asks the listed
//! agents for their counts. The smaller group joins the larger: member by member, or as a whole
//! cluster if it has no other members. The largest group publishes its location, and new nodes
//! start there. Once d nodes of a label share a cluster with others, they split off into a
//! dedicated cluster.
//!
//! Only replies from agents that the directory lists, directly or through a deputy, move members.
//! Any other peer can at most reschedule a lookup and its publication.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Backoff, ClusterRef, Contact, NodeId, Time};
use rand::RngExt;

use crate::{
    DirectoryName, Event, Message,
    cluster::{SLOTS_MAX, nodes_max},
    config,
    ctx::Ctx,
    label::{self, Colocate, Label, LabelCount},
    membership::relocation::Relocation,
    timer::JITTER,
};

/// Range of the delay before the first lookup of a label, as a fraction of the announcement
/// interval.
const FIRST_QUERY_DELAY: (f64, f64) = (0.02, 0.1);

/// Delay between a lookup and the publication, which is cancelled if a larger group is found.
const PUBLISH_DELAY: Duration = Duration::from_secs(2);

/// Interval at which the instruction to move is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(4);

/// Directory contacts asked per lookup, and the limit including the agents that they refer to.
const ASKED_PER_LOOKUP: usize = 2;
const ASKED_TOTAL_MAX: usize = 4;

/// Lookups that report a larger group but move no member, after which this agent publishes anyway.
/// The larger group may be a false claim.
const IDLE_MAX: u32 = 4;

/// Lookups per heartbeat; further labels wait for the next one.
const QUERIES_MAX: usize = 4;

/// First interval between lookups, as a fraction of the announcement interval. It is short, so that
/// groups separated while the tree formed unite soon.
const FIRST_INTERVAL: f64 = 0.25;

/// A level-1 agent's searches for the other nodes of its members' labels.
#[derive(Clone, Debug, Default)]
pub(crate) struct Colocation {
    /// One search per label in the roster.
    searches: BTreeMap<Label, LabelSearch>,
}

/// An agent's search for the other nodes of one label.
#[derive(Clone, Debug, Default)]
struct LabelSearch {
    query_at: Time,
    queries: u32,
    publish_at: Option<Time>,
    asked: Vec<NodeId>,
    /// Whether this agent has the label and must follow its members to the larger group.
    must_follow: bool,
    /// When members were last sent to a sibling.
    instructed_at: Time,
    /// When an unsolicited message last reported a larger group.
    hinted_at: Time,
    /// The parent's id and whether the cluster was dedicated when the search started.
    at: (Option<u64>, bool),
    /// The group's size at the last lookup.
    nodes: u32,
    /// Whether the last lookup found a larger group.
    found_larger: bool,
    /// Such lookups since the group's size last changed.
    idle: u32,
}

/// The size and location of a label's local group.
struct LabelGroup {
    /// See [`LabelCount::nodes`].
    nodes: u32,
    cluster: ClusterRef,
    agent: Contact,
    /// Id of the parent cluster.
    above: Option<u64>,
    /// The parent's agent, if the cluster is dedicated to the label.
    parent: Option<Contact>,
}

impl LabelGroup {
    fn to_message(&self, label: Label, asks: bool) -> LabelCount {
        LabelCount {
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
        let role = ctx
            .tree
            .roles
            .get(&1)
            .filter(|_| ctx.tree.leaving_since.is_none());
        let groups = role.map_or_else(BTreeMap::new, |role| label::groups(&role.view.roster));
        self.searches.retain(|label, _| groups.contains_key(label));
        let mut queries = 0;
        for label in groups.into_keys() {
            self.restart_if_outdated(ctx, now, label);
            if self.send_to_dedicated_sibling(ctx, now, label) {
                continue;
            }
            let search = self.searches.get_mut(&label);
            let publishes = search.and_then(|search| search.publish_at.take_if(|at| now >= *at));
            if publishes.is_some() {
                publish_label(ctx, label);
            }
            let due = self
                .searches
                .get(&label)
                .is_some_and(|search| now >= search.query_at);
            if due && queries < QUERIES_MAX {
                queries += 1;
                self.look_up(ctx, now, label);
            }
        }
    }

    fn look_up(&mut self, ctx: &mut Ctx, now: Time, label: Label) {
        let draw = ctx.rng.random_range(JITTER.0..JITTER.1);
        let interval = Backoff::new(
            config::ANNOUNCE_INTERVAL.mul_f64(FIRST_INTERVAL),
            config::PUBLISH_INTERVAL,
        );
        let nodes = local_group(ctx, label).map_or(0, |group| group.nodes);
        let Some(search) = self.searches.get_mut(&label) else {
            return;
        };
        let pause = interval.nth(search.queries);
        search.query_at = now + pause.mul_f64(draw);
        search.queries = search.queries.saturating_add(1);
        search.publish_at = Some(now + PUBLISH_DELAY);
        search.asked.clear();
        let found_larger = std::mem::take(&mut search.found_larger);
        search.idle = if search.nodes == nodes {
            search.idle + u32::from(found_larger)
        } else {
            0
        };
        search.nodes = nodes;
        ctx.emit(Event::Want(DirectoryName::Label(label)));
    }

    /// Restarts the search if the parent or the dedication changed, or if more than half of the
    /// group has left.
    fn restart_if_outdated(&mut self, ctx: &mut Ctx, now: Time, label: Label) {
        let Some(group) = local_group(ctx, label) else {
            return;
        };
        let at = (group.above, group.parent.is_some());
        let holds = |search: &LabelSearch| search.at == at && group.nodes >= search.nodes / 2;
        if self.searches.get(&label).is_some_and(holds) {
            return;
        }
        let soon = ctx
            .rng
            .random_range(FIRST_QUERY_DELAY.0..FIRST_QUERY_DELAY.1);
        let search = LabelSearch {
            at,
            query_at: now + config::ANNOUNCE_INTERVAL.mul_f64(soon),
            ..LabelSearch::default()
        };
        self.searches.insert(label, search);
    }

    /// Sends a label's members from a shared cluster to a dedicated sibling. Returns whether there
    /// is one.
    fn send_to_dedicated_sibling(&mut self, ctx: &mut Ctx, now: Time, label: Label) -> bool {
        let own = local_group(ctx, label).is_some_and(|group| group.parent.is_some());
        let up = ctx.tree.roles.get(&1).and_then(|role| role.up.as_ref());
        let dedicated = up.and_then(|up| {
            let dedicated = up
                .siblings()
                .find(|(_, entry)| entry.flags().label == Some(label));
            dedicated.map(|(_, entry)| entry.contact.clone())
        });
        let Some(agent) = dedicated.filter(|_| !own) else {
            return false;
        };
        let search = self.searches.get_mut(&label);
        if let Some(search) = search.filter(|it| now.since(it.instructed_at) >= REPEAT_INTERVAL) {
            search.instructed_at = now;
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
        let Some(role) = ctx.tree.roles.get(&1) else {
            return;
        };
        if contacts.first().is_none_or(|agent| agent.id == me) {
            return;
        }
        let roster = &role.view.roster;
        let others = contacts
            .iter()
            .filter(|it| it.id != me && roster.find(it.id).is_none());
        let others: Vec<Contact> = others.take(ASKED_PER_LOOKUP).cloned().collect();
        for to in others {
            self.request_count(ctx, now, label, &to);
        }
    }

    /// Asks a contact for the size of its group.
    fn request_count(&mut self, ctx: &mut Ctx, now: Time, label: Label, peer: &Contact) {
        let (Some(group), Some(search)) = (local_group(ctx, label), self.searches.get_mut(&label))
        else {
            return;
        };
        if search.asked.len() < ASKED_TOTAL_MAX && !search.asked.contains(&peer.id) {
            search.asked.push(peer.id);
            ctx.send_to(
                now,
                peer,
                Message::LabelCount(group.to_message(label, true)),
            );
        }
    }

    pub(crate) fn on_label_count(
        &mut self,
        ctx: &mut Ctx,
        relocation: &mut Relocation,
        now: Time,
        from: NodeId,
        count: &LabelCount,
    ) {
        let label = count.label;
        let Some(group) = local_group(ctx, label) else {
            return;
        };
        if count.asks {
            ctx.send(
                now,
                from,
                Message::LabelCount(group.to_message(label, false)),
            );
        }
        let Some(search) = self.searches.get_mut(&label) else {
            return;
        };
        let ours = group.to_message(label, false);
        let together = ours.parent.is_some() && parent_of(&ours) == parent_of(count);
        if together || ours.cluster.id == count.cluster.id {
            search.publish_at.take_if(|_| !count.asks);
            return;
        }
        let more = rank(count) > rank(&ours);
        if count.asks {
            if more && now.since(search.hinted_at) >= config::QUERY_INTERVAL {
                // The sender publishes once it has the reply, and the next lookup finds it. A
                // publication from here in between would overwrite that record.
                search.hinted_at = now;
                search.publish_at = None;
                search.query_at = now + REPEAT_INTERVAL;
            }
            return;
        }
        if !search.asked.contains(&from) {
            return;
        }

        let yields = more && search.idle < IDLE_MAX;
        if yields {
            // Also on a deputy's word, because the request to its agent may be lost.
            search.found_larger = true;
            search.publish_at = None;
            search.query_at = search.query_at.min(now + REPEAT_INTERVAL);
        }
        if from != count.agent.id {
            // A deputy knows too little about the parent cluster.
            self.request_count(ctx, now, label, &count.agent);
        } else if yields {
            self.join_larger_group(ctx, relocation, now, count);
        } else if !more {
            search.must_follow = false;
            search.publish_at = Some(now);
        }
    }

    /// Moves a label's members to the larger group, or the whole cluster if it has no other
    /// members.
    fn join_larger_group(
        &mut self,
        ctx: &mut Ctx,
        relocation: &mut Relocation,
        now: Time,
        count: &LabelCount,
    ) {
        let role = ctx.tree.roles.get(&1);
        let alone = role.is_some_and(|role| label::common(&role.view.roster) == Some(count.label));
        match count.parent.as_ref().filter(|_| alone) {
            Some(parent) => relocation.follow_label(ctx, now, parent),
            None => self.send_members(ctx, now, count.label, &count.agent),
        }
    }

    /// Instructs the members of a label to join `agent`. This node follows after it has transferred
    /// its role.
    fn send_members(&mut self, ctx: &mut Ctx, now: Time, label: Label, agent: &Contact) {
        let me = ctx.id();
        let Some(role) = ctx.tree.roles.get(&1) else {
            return;
        };
        let alone = label::common(&role.view.roster) == Some(label);
        let colocate = Colocate {
            tag: role.view.cluster.tag(),
            label,
            agent: agent.clone(),
        };
        let entries = role.view.roster.iter();
        let of_label = entries.filter(|(_, entry)| entry.flags().label == Some(label));
        let members: Vec<NodeId> = of_label.map(|(_, entry)| entry.id()).collect();
        for to in members {
            if to != me {
                ctx.send(now, to, Message::Colocate(colocate.clone()));
            } else if let Some(search) = self.searches.get_mut(&label).filter(|_| !alone) {
                search.must_follow = true;
            }
        }
    }

    /// Whether this node must transfer its level-1 role to follow the other nodes of its label.
    pub(crate) fn has_to_follow(&self, ctx: &Ctx, level: u8) -> bool {
        let ours = ctx.me.label.and_then(|label| self.searches.get(&label));
        level == 1 && ours.is_some_and(|search| search.must_follow)
    }
}

/// Whether the cluster at `level` admits a node with this label. A tree of one cluster admits
/// all.
pub(crate) fn admits(ctx: &Ctx, level: u8, label: Option<Label>) -> bool {
    level > 1 || ctx.tree.is_root(level) || ctx.flags_of_role(level).admits(label)
}

/// Returns the slots to split off when d or more members of a label share the cluster with
/// others: either that group or the others. Returns `None` if the others would fit nowhere, or
/// if no departing member is fit.
pub(crate) fn slots_to_split_off(ctx: &Ctx, level: u8) -> Option<Vec<u8>> {
    let role = ctx.tree.roles.get(&level).filter(|_| level == 1)?;
    let (size_min, roster) = (ctx.config.size_min, &role.view.roster);
    label::groups(roster)
        .into_iter()
        .find_map(|(label, slots)| {
            let others = roster.len() - slots.len();
            let has_capacity =
                others >= size_min || others > 0 && sibling_has_capacity(ctx, others);
            if slots.len() < size_min || !has_capacity || others == 0 {
                return None;
            }
            let away: Vec<u8> = if ctx.me.label == Some(label) {
                let others = roster.iter().map(|(slot, _)| slot);
                others.filter(|slot| !slots.contains(slot)).collect()
            } else {
                slots
            };
            let fit = |slot: &u8| roster.get(*slot).is_some_and(|entry| entry.flags().fit);
            away.iter().any(fit).then_some(away)
        })
}

/// Whether a sibling of the level-1 cluster could admit this many nodes without a label.
fn sibling_has_capacity(ctx: &Ctx, nodes: usize) -> bool {
    let up = ctx.tree.roles.get(&1).and_then(|role| role.up.as_ref());
    up.is_some_and(|up| {
        let mut others = up.siblings();
        others.any(|(_, entry)| {
            entry.flags().admits(None) && entry.size as usize + nodes <= SLOTS_MAX
        })
    })
}

fn publish_label(ctx: &mut Ctx, label: Label) {
    let Some(role) = ctx.tree.roles.get(&1) else {
        return;
    };
    ctx.emit(Event::Publish {
        name: DirectoryName::Label(label),
        contacts: role.view.ancestor().contacts().cloned().collect(),
    });
}

/// Describes a label's group in the level-1 cluster that this node leads or belongs to.
fn local_group(ctx: &Ctx, label: Label) -> Option<LabelGroup> {
    let role = ctx.tree.roles.get(&1);
    let leaf = ctx.tree.leaf.as_ref().map(|leaf| &leaf.view);
    let view = role.map(|role| &role.view).or(leaf)?;
    let up = role.and_then(|role| role.up.as_ref());
    let own = ctx.flags_of_role(1).label == Some(label);
    let theirs = up.filter(|_| own);
    let siblings = theirs.map_or(0, |up| {
        let same_label = up
            .siblings()
            .filter(|(_, entry)| entry.flags().label == Some(label));
        same_label.fold(0, |sum: u32, (_, entry)| sum.saturating_add(entry.size))
    });
    let here = u32::try_from(label::count(&view.roster, label)).unwrap_or(u32::MAX);
    Some(LabelGroup {
        nodes: here.saturating_add(siblings),
        cluster: view.cluster,
        agent: view.agent.clone(),
        above: up.map(|up| up.view.cluster.id),
        parent: theirs.map(|up| up.view.agent.clone()),
    })
}

fn parent_of(count: &LabelCount) -> Option<NodeId> {
    count.parent.as_ref().map(|parent| parent.id)
}

/// Orders two groups; the lower one moves. Dedicated clusters rank above shared ones, then larger
/// groups above smaller ones. The parent's id breaks ties, so that siblings move together.
fn rank(count: &LabelCount) -> (bool, u32, NodeId) {
    let key_and_origin = parent_of(count).unwrap_or(count.agent.id);
    // Clamp the claimed size to what fits below one parent.
    (
        count.parent.is_some(),
        count.nodes.min(nodes_max(3)),
        key_and_origin,
    )
}
