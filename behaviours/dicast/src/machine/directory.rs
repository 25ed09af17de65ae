//! The directory: where a tree may be found by those who know nobody in it.
//!
//! Who seeks a tree and has asked all whom it knows asks the directory, and so does a root, since
//! another may be there. A root tells it where it is, after it has looked: one that finds a tree
//! goes into it and is none any more. What the directory says are hints, and nobody is believed to
//! be there before it answers. Whoever writes nonsense there costs a few dials a look, and drives
//! out nothing that is known. What is said of labels is looked after in `kin.rs`.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, FlatMap, Time};
use rand::RngExt;

use super::{Dicast, heal::PAUSES};
use crate::{Event, Name, Refusal};

/// Contacts used from one result. This is half the seed capacity, so that one result cannot
/// displace all known seeds.
const FOUND_MAX: usize = 8;

/// Contacts of one result to which a root announces itself: one agent and three deputies.
const GREETED: usize = 4;

/// Range of the delay before a new root's first query, as a fraction of the announcement interval.
/// It keeps the parts of a split tree from querying together.
const SOON: (f64, f64) = (0.1, 0.5);

/// Delay between a root's query and its publication. Any tree found replies within this time.
const LOOKED: Duration = Duration::from_secs(5);

/// Maximum number of doublings of an interval.
const DOUBLINGS_MAX: u32 = 16;

/// Returns `first` doubled `times` times, but at most `longest`.
pub(super) fn doubled(first: Duration, times: u32, longest: Duration) -> Duration {
    (first * (1 << times.min(DOUBLINGS_MAX))).min(longest)
}

/// What is asked of the directory, and told it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    /// When which name was wanted last.
    wanted: FlatMap<Name, Time>,
    /// Time of the next query.
    look_at: Option<Time>,
    /// Time of the next publication.
    publish_at: Option<Time>,
    /// Queries since this node became a root.
    looks: u32,
}

impl Dicast {
    /// Handles new contacts. Those from the directory, which have a `name`, are asked first.
    pub(super) fn on_found(
        &mut self,
        now: Time,
        id: u64,
        name: Option<Name>,
        mut contacts: Vec<Contact>,
    ) {
        if !self.running {
            self.refuse(id, Refusal::NotStarted);
            return;
        }
        contacts.truncate(FOUND_MAX);
        let mut seen = BTreeSet::from([self.id()]);
        contacts.retain(|contact| contact.check().is_ok() && seen.insert(contact.id));
        // Any peer can write to the directory, so its results are tried but never displace a seed.
        let known = name.is_some();
        let mut news = false;
        for contact in contacts.iter().filter(|_| !known) {
            news |= self.remember(contact.clone());
        }
        if !known {
            // These peers are connected and will reply immediately.
            for seek in self.seeks.values_mut() {
                seek.note(&contacts);
            }
            self.greet_met(now, &contacts);
        }
        if contacts.is_empty() || !known && !news {
            return;
        }
        // A search that awaits a reply or a measurement already has a better lead.
        let targets = self.seeks.keys().copied();
        let pausing: Vec<u8> = targets.filter(|target| self.is_paused(*target)).collect();
        let at = u8::from(matches!(name, Some(Name::Label(_))));
        for target in pausing {
            if known && (at == 0 || target == 1) {
                self.ask_first(now, target, &contacts, at);
            } else if known {
                continue;
            } else if self.seeks.get(&target).is_some_and(|it| it.next.is_empty()) {
                self.refill(target);
            }
            self.resume_seek(now, target);
        }
        match name {
            Some(Name::Root) => self.greet_found(now, &contacts),
            Some(Name::Label(label)) => self.on_kin_found(now, label, &contacts),
            None => {}
        }
    }

    /// Announces a root to newly connected peers, which may belong to another tree.
    fn greet_met(&mut self, now: Time, contacts: &[Contact]) {
        if self.crowned().is_some() && now.since(self.met_at) >= self.config.heartbeat {
            self.met_at = now;
            self.greet_found(now, contacts);
        }
    }

    /// Announces a root to those contacts that are not its members.
    fn greet_found(&mut self, now: Time, contacts: &[Contact]) {
        let Some(level) = self.crowned() else {
            return;
        };
        let roster = &self.posts[&level].view.roster;
        let others = contacts.iter().filter(|it| roster.find(it.id).is_none());
        let others: Vec<Contact> = others.take(GREETED).cloned().collect();
        for to in &others {
            self.greet_one(now, level, to);
        }
    }

    /// Queries the directory, unless `name` was queried recently. Returns whether it did.
    pub(super) fn want(&mut self, now: Time, name: Name) -> bool {
        let apart = self.config.want_apart;
        let wanted = &mut self.directory.wanted;
        wanted.retain(|_, at| now.since(*at) < apart);
        if wanted.contains_key(&name) {
            return false;
        }
        wanted.insert(name, now);
        self.tell(Event::Want(name));
        true
    }

    /// Runs a root's directory queries and publications. Called once per heartbeat.
    pub(super) fn keep_record(&mut self, now: Time) {
        let root = self.crowned().filter(|_| self.leaving_since.is_none());
        let Some(level) = root else {
            let directory = &mut self.directory;
            (directory.look_at, directory.publish_at) = (None, None);
            directory.looks = 0;
            return;
        };
        if self.directory.publish_at.is_some_and(|at| now >= at) {
            self.directory.publish_at = None;
            self.publish(level);
        }
        let pause = match self.directory.look_at {
            Some(at) if now < at => return,
            Some(_) => {
                if !self.want(now, Name::Root) {
                    // The join search has just queried the directory without success.
                    self.directory.look_at = Some(now + self.config.want_apart);
                    return;
                }
                let pause = self.pause();
                self.directory.looks = self.directory.looks.saturating_add(1);
                self.directory.publish_at = Some(now + LOOKED);
                pause.mul_f64(self.rng.random_range(PAUSES.0..PAUSES.1))
            }
            None => {
                let soon = self.rng.random_range(SOON.0..SOON.1);
                self.config.hello.mul_f64(soon)
            }
        };
        self.directory.look_at = Some(now + pause);
    }

    /// Returns the interval until the next query, before jitter.
    fn pause(&self) -> Duration {
        doubled(self.config.hello, self.directory.looks, self.config.publish)
    }

    fn publish(&mut self, level: u8) {
        let root = self.posts[&level].view.ancestor();
        let contacts = root.posts().cloned().collect();
        self.tell(Event::Publish {
            name: Name::Root,
            contacts,
        });
    }
}
