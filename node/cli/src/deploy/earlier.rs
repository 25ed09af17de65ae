//! The state of a hosted service before a deployment, which decides the releases that stay listed.

use opus_apps::{Content, Release, Rollout, Spec};
use opus_core::NodeId;
use opus_ipc::{
    client::Client,
    message::{ContentLine, ContentView},
};

use crate::exit::Failure;

pub(super) struct EarlierState {
    spec: Option<Spec>,
    view: ContentView,
}

impl EarlierState {
    pub(super) async fn read(
        client: &Client,
        app: &str,
        known: Option<Spec>,
    ) -> Result<Self, Failure> {
        let spec = known.filter(|spec| spec.content.is_some() && !spec.retired);
        let view = match spec {
            Some(_) => client.content(Some(app)).await?,
            None => ContentView::default(),
        };
        Ok(Self { spec, view })
    }

    /// The progress of the current release of `spec`.
    pub(super) fn rollout(&self, spec: &Spec) -> Rollout {
        let Some(content) = spec
            .content
            .as_ref()
            .filter(|_| self.spec.as_ref() == Some(spec))
        else {
            return Rollout::Partial;
        };

        let ready = self.holders().filter(|line| line.ready).count();
        let exists = self.view.lines.iter().any(|line| line.ready);
        // A holder whose download has stalled is listed as a spare.
        let waiting = self
            .view
            .lines
            .iter()
            .filter(|line| {
                !line.ready && (line.role == "holder" || line.problem.is_some() && !exists)
            })
            .count();
        // An owner that serves alone may only have lost sight of its holders.
        let is_served = ready > 0 || content.copies == 0 && exists;
        match (is_served, waiting) {
            (true, 0) if ready >= content.copies.into() => Rollout::Complete,
            (false, 1..) => Rollout::Pending,
            _ => Rollout::Partial,
        }
    }

    /// The table that was in force with `release`, if the deployment has replaced that one.
    pub(super) fn content_with(&self, release: Release) -> Option<&Content> {
        self.spec
            .as_ref()?
            .content
            .as_deref()
            .filter(|content| content.current == release)
    }

    /// Errors: only another node of the owner serves. A rollback would make this node the origin,
    /// and end that service.
    pub(super) fn check_rollback(&self, me: NodeId) -> Result<(), Failure> {
        let content = self.spec.as_ref().and_then(|spec| spec.content.as_ref());
        let origin = content
            .map(|content| content.node)
            .filter(|origin| origin.0 != me);
        let is_served_alone =
            self.holders().next().is_none() && self.view.lines.iter().any(|line| line.ready);

        match origin.filter(|_| is_served_alone) {
            None => Ok(()),
            Some(origin) => {
                let message =
                    "only the node of the last deploy has the content; nothing has changed";
                Err(Failure::failed(message).help(format!(
                    "roll back at {origin}, or deploy the earlier files"
                )))
            }
        }
    }

    fn holders(&self) -> impl Iterator<Item = &ContentLine> {
        self.view.lines.iter().filter(|line| line.role == "holder")
    }
}
