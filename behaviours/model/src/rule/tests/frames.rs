//! A literal, unoptimised simulation of the standard rule, used as the reference for predictions.

use std::collections::BTreeSet;

use rand::{Rng, RngExt};

use crate::flow::{Mode, Plan, Reach};

/// The result of a simulation.
#[derive(Debug)]
pub(crate) struct Sent {
    /// Fraction of frames in time at the first sink.
    pub(crate) in_time: f64,
    /// Fraction of frames in time at each sink.
    pub(crate) each: Vec<f64>,
    /// Mean sends per frame.
    pub(crate) sends: f64,
    pub(crate) sends_deviation: f64,
}

/// Simulates frames of the flow, each with independent outages.
pub(crate) fn send(reach: &Reach<'_>, plan: &Plan, frames: u32, rng: &mut impl Rng) -> Sent {
    send_to(reach, &[reach.flow.destination], plan, frames, rng)
}

/// Simulates frames to several sinks. `reach` holds the remaining delay to the nearest sink.
pub(crate) fn send_to(
    reach: &Reach<'_>,
    sinks: &[usize],
    plan: &Plan,
    frames: u32,
    rng: &mut impl Rng,
) -> Sent {
    let (mut sum, mut squares) = (0.0, 0.0);
    let mut in_time = vec![0; sinks.len()];
    for _ in 0..frames {
        let mut frame = Frame::new(reach, plan, rng);
        frame.is_alone = sinks.len() == 1;
        frame.first_copy(reach.flow.source, None, 0.0);
        while let Some(next) = frame.next() {
            frame.handle(next, rng);
        }
        for (in_time, &sink) in in_time.iter_mut().zip(sinks) {
            *in_time += u32::from(frame.has[sink]);
        }
        let sends: f64 = frame.tries.iter().copied().map(f64::from).sum();
        sum += sends;
        squares += sends * sends;
    }
    let frames = f64::from(frames);
    let each: Vec<f64> = in_time
        .iter()
        .map(|&count| f64::from(count) / frames)
        .collect();
    Sent {
        in_time: each[0],
        each,
        sends: sum / frames,
        sends_deviation: (squares / frames - (sum / frames) * (sum / frames))
            .max(0.0)
            .sqrt(),
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Copy,
    Ack,
    Timeout,
}

struct Frame<'a> {
    reach: &'a Reach<'a>,
    plan: &'a Plan,
    /// Whether the destination is the only sink, and therefore does not forward.
    is_alone: bool,
    link_up: Vec<bool>,
    group_up: Vec<bool>,
    has: Vec<bool>,
    /// (node, neighbour): the node knows that the neighbour has the frame.
    known: BTreeSet<(usize, usize)>,
    tries: Vec<u32>,
    events: Vec<(f64, Event, usize)>,
}

impl<'a> Frame<'a> {
    fn new(reach: &'a Reach<'a>, plan: &'a Plan, rng: &mut impl Rng) -> Self {
        let links = reach.network.links();
        let groups = reach.network.groups();
        Self {
            reach,
            plan,
            is_alone: true,
            link_up: links
                .iter()
                .map(|link| !rng.random_bool(link.outage))
                .collect(),
            group_up: groups
                .iter()
                .map(|&outage| !rng.random_bool(outage))
                .collect(),
            has: vec![false; reach.network.nodes()],
            known: BTreeSet::new(),
            tries: vec![0; links.len()],
            events: Vec::new(),
        }
    }

    fn next(&mut self) -> Option<(f64, Event, usize)> {
        let soonest = |&a: &usize, &b: &usize| self.events[a].0.total_cmp(&self.events[b].0);
        let next = (0..self.events.len()).min_by(soonest)?;
        Some(self.events.swap_remove(next))
    }

    fn handle(&mut self, (at_ms, event, link): (f64, Event, usize), rng: &mut impl Rng) {
        let of = &self.reach.network.links()[link];
        match event {
            Event::Copy => {
                if !self.passes(link, rng) {
                    return;
                }
                self.known.insert((of.to, of.from));
                match self.reach.reverse[link] {
                    Some(back) if !self.passes(back, rng) => {}
                    Some(back) => {
                        let back_ms = self.reach.network.links()[back].delay_ms;
                        self.events.push((at_ms + back_ms, Event::Ack, link));
                    }
                    None => self.events.push((at_ms + of.delay_ms, Event::Ack, link)),
                }
                if !self.has[of.to] {
                    self.first_copy(of.to, Some(of.from), at_ms);
                }
            }
            Event::Ack => {
                self.known.insert((of.from, of.to));
            }
            Event::Timeout if self.known.contains(&(of.from, of.to)) => {}
            Event::Timeout => {
                let other = self.standby(of.from, at_ms);
                let again = self.tries[link] < 2 && self.reach.fits(link, at_ms);
                if let Some(link) = other.or(again.then_some(link)) {
                    self.send(link, at_ms);
                }
            }
        }
    }

    fn first_copy(&mut self, node: usize, sender: Option<usize>, at_ms: f64) {
        self.has[node] = true;
        if self.is_alone && node == self.reach.flow.destination {
            return;
        }
        let links = self.reach.network.links();
        let hot = self
            .plan
            .hot
            .iter()
            .filter(|hot| links[hot.link].from == node);
        let hot: Vec<_> = hot.copied().collect();
        if hot.is_empty() {
            if let Some(link) = self.standby(node, at_ms) {
                self.send(link, at_ms);
            }
            return;
        }
        let mut first = None;
        for hot in hot {
            if Some(links[hot.link].to) == sender || !self.reach.fits(hot.link, at_ms) {
                continue;
            }
            let is_in_time_later = |first: usize| {
                self.reach
                    .fits(hot.link, at_ms + self.reach.timeout_ms(first))
            };
            if hot.mode == Mode::Eager || !first.is_some_and(is_in_time_later) {
                first.get_or_insert(hot.link);
                self.send(hot.link, at_ms);
            }
        }
    }

    fn standby(&self, node: usize, at_ms: f64) -> Option<usize> {
        let links = self.plan.standby(node)?.iter().copied();
        let mut usable = links.filter(|&link| {
            let to = self.reach.network.links()[link].to;
            self.tries[link] == 0
                && self.reach.fits(link, at_ms)
                && !self.known.contains(&(node, to))
        });
        usable.next()
    }

    fn send(&mut self, link: usize, at_ms: f64) {
        let of = &self.reach.network.links()[link];
        self.tries[link] += 1;
        self.events.push((at_ms + of.delay_ms, Event::Copy, link));
        if self.plan.standby(of.from).is_some() {
            let timeout_ms = self.reach.timeout_ms(link);
            self.events.push((at_ms + timeout_ms, Event::Timeout, link));
        }
    }

    fn passes(&self, link: usize, rng: &mut impl Rng) -> bool {
        let of = &self.reach.network.links()[link];
        self.link_up[link]
            && of.groups.iter().all(|&group| self.group_up[group])
            && !rng.random_bool(of.loss)
    }
}
