//! The value of an application's frames to its receivers, and the choice of the knob.
//!
//! A receiver's value depends on the time left when a frame arrives: `scale * u(1 - delay /
//! latency)`, times the fraction of frames delivered. With a concave `u`, the value falls ever
//! faster and reaches 0 at the latency bound. A lighter overlay costs less but delivers later, so
//! each knob setting is a point of cost and value. At the best setting, the marginal value equals
//! the price of network cost.
//!
//! Source: Opus 3.1 and 3.2 (the knob between delay and cost is turned by the price).

use crate::utility::Curve;

/// The receivers of an application.
#[derive(Clone, Debug, PartialEq)]
pub struct Audience {
    /// Value per second to one receiver, as a function of the time left.
    pub curve: Curve,
    /// Delay at which frames become worthless, milliseconds; above 0.
    pub latency_ms: f64,
}

/// Cost and value of a candidate overlay.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Choice {
    /// Network cost of its links.
    pub cost: f64,
    /// Value per second to all receivers.
    pub value: f64,
}

impl Choice {
    /// The value minus the network cost at `price`.
    pub fn net(self, price: f64) -> f64 {
        self.value - price * self.cost
    }
}

impl Audience {
    /// Value per second to one receiver that gets the fraction `reliability` of the frames, 0 to 1,
    /// after `delay_ms`.
    pub fn worth(&self, delay_ms: f64, reliability: f64) -> f64 {
        let left = (1.0 - delay_ms / self.latency_ms).max(0.0);
        self.curve.gain(left) * reliability
    }

    /// Total value to all receivers, each given as delay and reliability.
    pub fn value(&self, receivers: impl IntoIterator<Item = (f64, f64)>) -> f64 {
        let receivers = receivers.into_iter();
        receivers
            .map(|(delay_ms, reliability)| self.worth(delay_ms, reliability))
            .sum()
    }
}

/// The index of the choice with the highest net value at `price`; ties go to the cheapest. That
/// choice lies where the upper hull of cost and value has the slope `price`. Returns `None` if
/// `choices` is empty.
pub fn choose(choices: &[Choice], price: f64) -> Option<usize> {
    let indices = 0..choices.len();
    indices.max_by(|&one, &other| {
        let (one, other) = (choices[one], choices[other]);
        let better = one.net(price).total_cmp(&other.net(price));
        better.then(other.cost.total_cmp(&one.cost))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::utility::Shape;

    fn audience() -> Audience {
        Audience {
            curve: Curve {
                shape: Shape::Log(4.0),
                scale: 2.0,
                cap: 1.0,
            },
            latency_ms: 200.0,
        }
    }

    #[test]
    fn value_falls_with_delay_to_zero_at_the_bound() {
        let audience = audience();
        let worth: Vec<f64> = (0..=200)
            .map(|ms| audience.worth(f64::from(ms), 1.0))
            .collect();
        assert!((worth[0] - 2.0).abs() < 1e-9 && worth[200].abs() < 1e-9);
        let steps: Vec<f64> = worth.windows(2).map(|pair| pair[0] - pair[1]).collect();
        assert!(steps.windows(2).all(|pair| pair[0] <= pair[1] + 1e-12));
        assert!(audience.worth(500.0, 1.0).abs() < 1e-9);
        assert!((audience.worth(10.0, 0.5) - worth[10] / 2.0).abs() < 1e-9);
    }

    proptest! {
        #[test]
        fn higher_price_selects_a_cheaper_overlay(
            points in prop::collection::vec((0.0..100.0_f64, 0.0..100.0_f64), 1..20),
            prices in (0.0..5.0_f64, 0.0..5.0_f64),
        ) {
            let choices: Vec<Choice> =
                points.iter().map(|&(cost, value)| Choice { cost, value }).collect();
            let (low, high) = (prices.0.min(prices.1), prices.0.max(prices.1));
            let chosen = |price| choices[choose(&choices, price).unwrap()];
            prop_assert!(chosen(high).cost <= chosen(low).cost);
            for choice in &choices {
                prop_assert!(choice.net(low) <= chosen(low).net(low));
            }
        }
    }
}
