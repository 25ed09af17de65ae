//! The sources of an event, and the announcement that is in force.

use std::{cmp::Reverse, sync::Arc};

use crate::{
    programme::Programme,
    segment::{Announcement, Details, SegmentInfo, Signed, SourceInfo},
};

/// Maximum number of remembered sources. The least recently active one is dropped.
const SOURCES_MAX: usize = 8;

/// The recent activity of each source. Repeated segments and announcements change nothing, so
/// a replay cannot make a dead source look active.
#[derive(Debug, Default)]
pub(super) struct Sources {
    in_force: Option<Arc<Signed<Announcement>>>,
    pub(super) programme: Programme,
    /// Most recently active first.
    recent: Vec<Activity>,
}

#[derive(Debug)]
struct Activity {
    source: Arc<SourceInfo>,
    /// The highest serial of its announcements.
    serial: Option<u64>,
    /// Its highest segment number in each track.
    numbers: Vec<(String, u64)>,
}

impl Sources {
    /// Returns whether the announcement is new.
    pub(super) fn on_announcement(&mut self, new: &Arc<Signed<Announcement>>) -> bool {
        // Any node can drop the annex, so a copy with details wins.
        let order = |it: &Announcement| (it.serial, Reverse(it.source.node), it.details.is_some());
        let before = self.programme.clone();
        if let Some(details) = &new.details {
            self.programme = before.merged(&details.programme);
        }
        self.programme.must_end |= new.is_final();
        let length = |it: &Announcement| it.tracks.iter().map(|it| it.next).sum::<u64>();
        let obeys = new.details.as_ref().is_some_and(|it| it.programme.must_end);
        let wins = match &self.in_force {
            // A source that was cut off during `end` has the rest of the recording.
            Some(old) if old.is_final() => new.is_final() && obeys && length(new) > length(old),
            Some(old) => new.is_final() || order(new) > order(old),
            None => true,
        };
        if wins {
            self.in_force = Some(Arc::clone(new));
        }
        let index = self.position(&new.source);
        let is_new = index.is_none_or(|index| self.recent[index].serial < Some(new.serial));
        if is_new {
            self.touch(&new.source).serial = Some(new.serial);
        }
        wins || is_new || self.programme != before
    }

    /// Notes a segment at the live edge. Returns whether it is the source's newest so far.
    pub(super) fn on_segment(&mut self, info: &SegmentInfo) -> bool {
        let name = &info.track.name;
        let covers = |(track, number): &(String, u64)| track == name && *number >= info.number;
        let index = self.position(&info.source);
        if index.is_some_and(|index| self.recent[index].numbers.iter().any(covers)) {
            return false;
        }
        let numbers = &mut self.touch(&info.source).numbers;
        numbers.retain(|(track, _)| track != name);
        numbers.insert(0, (name.clone(), info.number));
        numbers.truncate(crate::segment::TRACKS_MAX);
        true
    }

    pub(super) fn in_force(&self) -> Option<&Arc<Signed<Announcement>>> {
        self.in_force.as_ref()
    }

    pub(super) fn is_over(&self) -> bool {
        self.in_force.as_ref().is_some_and(|it| it.is_final())
    }

    pub(super) fn details(&self) -> Option<Arc<Details>> {
        self.in_force.as_ref()?.details.clone()
    }

    pub(super) fn current(&self) -> Option<&SourceInfo> {
        self.recent.first().map(|activity| &*activity.source)
    }

    /// Moves a source to the front.
    fn touch(&mut self, source: &Arc<SourceInfo>) -> &mut Activity {
        let known = self.position(source).map(|index| self.recent.remove(index));
        let (serial, numbers) = known.map_or_default(|it| (it.serial, it.numbers));
        let activity = Activity {
            source: Arc::clone(source),
            serial,
            numbers,
        };
        self.recent.truncate(SOURCES_MAX - 1);
        self.recent.insert(0, activity);
        &mut self.recent[0]
    }

    /// A program that restarts on the same node has another address, and counts as a new source.
    fn position(&self, source: &SourceInfo) -> Option<usize> {
        self.recent.iter().position(|it| *it.source == *source)
    }
}
