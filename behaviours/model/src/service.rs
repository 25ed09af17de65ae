//! Queueing models for the fraction of demand that a number of slots serves in time.
//!
//! Demand is measured in slots: the request rate divided by the service rate of one slot. Without a
//! response time bound, `n` slots serve the fraction `n / d`. With a bound, an overloaded slot
//! answers every request late. The timely fraction would then be 0 until slots exceed demand, which
//! is not concave. The ingress therefore admits at most the load that maximises timely responses,
//! which restores the concavity that the paper assumes.
//!
//! A slot serves requests either in order or by processor sharing. Sharing does better under a
//! tight bound, because small requests do not wait for large ones, and worse under a loose one.
//! Both formulas are exact for Poisson arrivals and exponential work, and agree with a
//! discrete-event simulation.
//!
//! Weakness: under processor sharing, the mean response time is independent of the work
//! distribution, but the timely fraction is not.
//!
//! Source: Opus 3.2; in order (M/M/1): Kleinrock 1975, "Queueing Systems 1", 3.2; shared
//! (M/M/1-PS): Coffman, Muntz, Trotter 1970, as an integral: Morrison 1985, "Response-time
//! distribution for a processor-sharing system".

mod shared;

use std::sync::Arc;

/// The service model of a slot.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Service {
    /// Each slot serves as much as it can; there is no bound on the response time.
    #[default]
    Linear,
    /// Requests count if they are answered in time.
    Timely(Timely),
}

/// A slot with a bound on the response time, and the load at which it is best.
#[derive(Clone, Debug, PartialEq)]
pub struct Timely {
    bound: f64,
    load: f64,
    /// For processor sharing: the timely throughput at evenly spaced loads from 0 to `load`.
    shared: Option<Arc<[f64]>>,
}

impl Service {
    /// The share of `demand` that `slots` serve in time, 0 or more.
    ///
    /// `demand`: slots' worth of requests, above 0. Without a bound on the response time the share
    /// may be above 1: curves have a cap. Concave in `slots`.
    pub fn share(&self, slots: f64, demand: f64) -> f64 {
        match self {
            Self::Linear => slots / demand,
            Self::Timely(timely) => {
                let load = (demand / slots).min(timely.load);
                slots / demand * timely.in_time(load)
            }
        }
    }
}

impl Timely {
    /// A slot that serves requests in arrival order. `bound` limits the response time, in service
    /// times. Returns `None` unless it is finite and positive.
    pub fn in_order(bound: f64) -> Option<Self> {
        let load = best_load(bound, |load| {
            // The derivative of `r (1 - e^(-(1 - r) t))` is `1 - e^(-(1 - r) t) (1 + r t)`.
            libm::log1p(load * bound) < (1.0 - load) * bound
        })?;
        let shared = None;
        Some(Self {
            bound,
            load,
            shared,
        })
    }

    /// Like [`Timely::in_order`], for a slot with processor sharing.
    pub fn shared(bound: f64) -> Option<Self> {
        let load = best_load(bound, |load| shared::rises_at(load, bound))?;
        let shared = Some(shared::loads(load, bound));
        Some(Self {
            bound,
            load,
            shared,
        })
    }

    /// The utilisation that maximises timely throughput. For bounds of 1, 3 and 10 service times it
    /// is 0.557, 0.642 and 0.782 in order, and 0.665, 0.722 and 0.814 with sharing.
    pub const fn load(&self) -> f64 {
        self.load
    }

    /// Timely throughput as a fraction of the service rate, at a load `r` from 0 to
    /// [`load`](Self::load).
    pub fn in_time(&self, r: f64) -> f64 {
        match &self.shared {
            None => -r * libm::expm1(-(1.0 - r) * self.bound),
            Some(answered) => shared::between(answered, r / self.load),
        }
    }
}

/// The largest load at which more load still means more answers in time.
fn best_load(bound: f64, rises_at: impl Fn(f64) -> bool) -> Option<f64> {
    if !(bound.is_finite() && bound > 0.0) {
        return None;
    }
    let (mut low, mut high) = (0.0, 1.0);
    // Bisect until both ends are adjacent floats.
    loop {
        let middle = f64::midpoint(low, high);
        if middle <= low || middle >= high {
            return Some(low);
        }
        if rises_at(middle) {
            low = middle;
        } else {
            high = middle;
        }
    }
}

#[cfg(test)]
mod tests;
