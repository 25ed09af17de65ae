//! Translation of dicast's events into changes of this node's cell.

use opus_core::Contact;
use opus_dicast::Dicast;

use crate::command::CellEvent;

/// Derives [`CellEvent`] from the events and state of dicast.
#[derive(Clone, Debug, Default)]
pub struct CellWatcher {
    /// Whether this node has just joined a cluster. dicast then reports the members of the previous
    /// cluster as down, although they are alive.
    moving: bool,
    agent: Option<Contact>,
}

impl CellWatcher {
    /// Returns the change of the cell that a dicast event implies, if any.
    pub fn on_event(&mut self, event: &opus_dicast::Event) -> Option<CellEvent> {
        use opus_dicast::Event;
        match event {
            Event::Joined(_) => {
                self.moving = true;
                None
            }
            Event::AgentChanged(agent) => {
                self.moving = false;
                self.agent = Some(agent.clone());
                Some(CellEvent::Agent(agent.clone()))
            }
            Event::MemberUp(contact) => Some(CellEvent::Up(contact.clone())),
            Event::MemberDown(peer) if self.moving => Some(CellEvent::Apart(*peer)),
            Event::MemberDown(peer) => Some(CellEvent::Gone(*peer)),
            Event::Left => {
                *self = Self::default();
                Some(CellEvent::Alone)
            }
            Event::Refused { .. }
            | Event::Measure { .. }
            | Event::Address(_)
            | Event::WantSeeds
            | Event::Want(_)
            | Event::Publish { .. }
            | Event::AgentRemoved(_)
            | Event::Unresponsive(_)
            | Event::RootChanged(_) => None,
        }
    }

    /// Detects agent changes for which dicast emits no event. Call it periodically, when no
    /// events are queued.
    ///
    /// The founder of a tree is its own agent, and a new member list may name a different agent.
    pub fn poll(&mut self, dicast: &Dicast) -> Option<CellEvent> {
        let (view, _) = dicast.leaf()?;
        self.moving = false;
        if self.agent.as_ref() == Some(&view.agent) {
            return None;
        }
        self.agent = Some(view.agent.clone());
        Some(CellEvent::Agent(view.agent.clone()))
    }
}
