//! A root's use of the directory.
//!
//! A root queries the directory for other trees, and publishes itself only if it is still a root
//! shortly afterwards. The directory keeps one record per name, so an isolated node that published
//! first would displace the real tree. Results are unverified hints: a bogus record costs a few
//! dials per query and displaces no known contact.

use std::time::Duration;

use opus_core::{Backoff, Time};
use rand::RngExt;

use crate::{DirectoryName, Event, config, ctx::Ctx, timer::JITTER};

/// Range of the delay before a new root's first query, as a fraction of the announcement interval.
/// It keeps the parts of a split tree from querying together.
const FIRST_QUERY_DELAY: (f64, f64) = (0.1, 0.5);

/// Interval between a root's queries, before jitter.
const INTERVAL: Backoff = Backoff::new(config::ANNOUNCE_INTERVAL, config::PUBLISH_INTERVAL);

/// Delay between a root's query and its publication. Any tree found replies within this time.
const PUBLISH_DELAY: Duration = Duration::from_secs(5);

/// The schedule of a root's directory queries and publications.
#[derive(Clone, Debug, Default)]
pub(crate) struct RootPublisher {
    /// Time of the next query.
    query_at: Option<Time>,
    /// Time of the next publication.
    publish_at: Option<Time>,
    /// Queries since this node became a root.
    queries: u32,
}

impl RootPublisher {
    /// Runs a root's directory queries and publications. Called once per heartbeat.
    pub(crate) fn run_schedule(&mut self, ctx: &mut Ctx, now: Time) {
        let root = ctx
            .tree
            .root_level()
            .filter(|_| ctx.tree.leaving_since.is_none());
        let Some(level) = root else {
            (self.query_at, self.publish_at) = (None, None);
            self.queries = 0;
            return;
        };
        if self.publish_at.is_some_and(|at| now >= at) {
            self.publish_at = None;
            publish(ctx, level);
        }
        let pause = match self.query_at {
            Some(at) if now < at => return,
            Some(_) => {
                if !ctx.query_directory(now, DirectoryName::Root) {
                    // The join search has just queried the directory without success.
                    self.query_at = Some(now + config::QUERY_INTERVAL);
                    return;
                }
                let pause = INTERVAL.nth(self.queries);
                self.queries = self.queries.saturating_add(1);
                self.publish_at = Some(now + PUBLISH_DELAY);
                pause.mul_f64(ctx.rng.random_range(JITTER.0..JITTER.1))
            }
            None => {
                let soon = ctx
                    .rng
                    .random_range(FIRST_QUERY_DELAY.0..FIRST_QUERY_DELAY.1);
                config::ANNOUNCE_INTERVAL.mul_f64(soon)
            }
        };
        self.query_at = Some(now + pause);
    }
}

fn publish(ctx: &mut Ctx, level: u8) {
    let root = ctx.tree.roles[&level].view.ancestor();
    let contacts = root.contacts().cloned().collect();
    ctx.emit(Event::Publish {
        name: DirectoryName::Root,
        contacts,
    });
}
