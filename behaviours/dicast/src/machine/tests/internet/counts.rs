//! Queries for the member counts in the model internet.

use std::{collections::BTreeSet, time::Duration};

use super::{Internet, LASTS};
use crate::{Dicast, Scope, aggregate::KeyId};

impl Internet {
    /// Returns the seconds until every node counts all nodes and keeps doing so for [`LASTS`].
    pub(in super::super) fn recovers_within(&mut self, seconds: u64) -> Option<u64> {
        let mut since = 0;
        for second in 0..seconds + LASTS {
            if !self.is_whole() {
                since = second + 1;
            }
            if since > seconds {
                return None;
            }
            if second + 1 - since >= LASTS {
                return Some(since);
            }
            self.run_for(Duration::from_secs(1));
        }
        None
    }

    /// Whether each running node counts all running nodes.
    pub(super) fn is_whole(&self) -> bool {
        let all = self.running().count() as u64;
        self.running()
            .all(|(_, machine)| self.count_of(machine) == all)
    }

    pub(super) fn count_of(&self, machine: &Dicast) -> u64 {
        let answer = machine.view(self.now, KeyId::MEMBERS, Scope::Root);
        answer.map_or(0, |answer| answer.count)
    }

    pub(super) fn running(&self) -> impl Iterator<Item = (usize, &Dicast)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(node, state)| Some((node, state.machine.as_ref()?)))
    }

    /// Nodes that hold agent roles.
    pub(in super::super) fn agents(&self) -> BTreeSet<usize> {
        let agents = self
            .running()
            .filter(|(_, it)| it.agent_views().next().is_some());
        agents.map(|(node, _)| node).collect()
    }

    /// Describes the state of each node, for failure messages.
    pub(in super::super) fn describe(&self) -> String {
        let lines = self.running().map(|(node, machine)| {
            let count = self.count_of(machine);
            let agent = machine.leaf().map(|(view, _)| view.agent.id.index());
            let roles: Vec<_> = machine
                .agent_views()
                .map(|view| (view.level, view.roster.len()))
                .collect();
            let (home, searches) = (self.nodes[node].home, machine.ctx.tree.searches.keys());
            let searches: Vec<_> = searches.collect();
            format!("{node} in {home:?}: counts {count}, agent {agent:?}, {roles:?}, {searches:?}")
        });
        let lines: Vec<String> = lines.collect();
        format!("at {:?}\n{}", self.now, lines.join("\n"))
    }
}
