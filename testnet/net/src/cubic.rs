//! The window of a TCP upload with CUBIC (RFC 9438), in packets. It has no timeouts.

use opus_core::Time;

/// The RFC's constants C and beta.
const SCALE: f64 = 0.4;
const DECREASE: f64 = 0.7;

/// The window of one connection.
#[derive(Debug)]
pub struct Cubic {
    window: f64,
    /// Absent during slow start.
    epoch: Option<CubicEpoch>,
}

/// The time since the last reduction.
#[derive(Debug)]
struct CubicEpoch {
    began_at: Time,
    plateau: f64,
    seconds_to_plateau: f64,
    reno_window: f64,
}

impl Default for Cubic {
    fn default() -> Self {
        Self {
            window: 10.0,
            epoch: None,
        }
    }
}

impl Cubic {
    /// Handles the acknowledgement of one packet.
    pub fn on_ack(&mut self, now: Time, sent_at: Time) {
        let Some(epoch) = &mut self.epoch else {
            self.window += 1.0;
            return;
        };
        if sent_at < epoch.began_at {
            return;
        }

        let ahead = now.since(epoch.began_at) + now.since(sent_at);
        let offset = ahead.as_secs_f64() - epoch.seconds_to_plateau;
        let target = epoch.plateau + SCALE * offset * offset * offset;
        self.window += (target / self.window - 1.0).clamp(0.0, 0.5);

        epoch.reno_window += 3.0 * (1.0 - DECREASE) / (1.0 + DECREASE) / self.window;
        self.window = self.window.max(epoch.reno_window);
    }

    /// Handles the loss of one packet.
    pub fn on_loss(&mut self, now: Time, sent_at: Time) {
        let plateau = match &self.epoch {
            Some(epoch) if sent_at < epoch.began_at => return,
            Some(epoch) if self.window < epoch.plateau => self.window * (1.0 + DECREASE) / 2.0,
            Some(_) | None => self.window,
        };

        self.window = (DECREASE * self.window).max(2.0);
        self.epoch = Some(CubicEpoch {
            began_at: now,
            plateau,
            seconds_to_plateau: libm::cbrt((plateau - self.window) / SCALE),
            reno_window: self.window,
        });
    }

    /// The packets that may be in flight.
    pub const fn window(&self) -> f64 {
        self.window
    }
}
