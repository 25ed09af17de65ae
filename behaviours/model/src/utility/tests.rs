//! Values and validation of utility curves.

use proptest::prelude::*;

use super::*;

fn curve(shape: Shape) -> Curve {
    Curve {
        shape,
        scale: 1.0,
        cap: 1.0,
    }
}

#[test]
fn curves_match_reference_values() {
    // Reference values, computed independently with 30 digits.
    let cases = [
        (Shape::Log(6.0), 0.5, 0.712_414_374_216_044),
        (Shape::Power(0.5), 0.3, 0.547_722_557_505_166),
        (Shape::SatExp(3.0), 0.25, 0.555_279_169_220_202),
        (Shape::AlphaFair(1.0, 0.1), 0.5, 0.747_221_736_309_214),
        (Shape::AlphaFair(2.0, 0.1), 0.5, 0.916_666_666_666_667),
        (Shape::AlphaFair(0.5, 0.1), 0.5, 0.625_690_335_706_374),
        (Shape::Linear, 0.7, 0.7),
        (
            Shape::Pwl(vec![(0.0, 0.5), (0.5, 0.9), (1.0, 1.0)]),
            0.75,
            0.45,
        ),
    ];
    for (shape, s, right) in cases {
        let got = curve(shape.clone()).gain(s);
        assert!((got - right).abs() < 1e-14, "{shape:?}: {got}");
    }
}

#[test]
fn curve_is_constant_beyond_cap_and_last_point() {
    let log = Curve {
        shape: Shape::Log(6.0),
        scale: 2.0,
        cap: 1.5,
    };
    assert!(log.gain(1.5) > log.gain(1.4));
    assert_eq!(log.gain(7.0).to_bits(), log.gain(1.5).to_bits());
    let points = Curve {
        shape: Shape::Pwl(vec![(0.0, 0.0), (2.0, 3.0)]),
        scale: 1.0,
        cap: f64::INFINITY,
    };
    assert_eq!(points.gain(1e300).to_bits(), 3.0_f64.to_bits());
}

#[test]
fn the_first_offending_triple_is_named() {
    let refusal = |points: &[(f64, f64)]| {
        let refused = curve(Shape::Pwl(points.to_vec())).check();
        refused.unwrap_err().to_string()
    };
    assert_eq!(
        refusal(&[(0.0, 0.0), (0.5, 0.6), (1.0, 0.8), (2.0, 1.7), (3.0, 9.0)]),
        "not concave at points 1, 2, 3: slopes 0.4 then 0.9"
    );
    assert_eq!(
        refusal(&[(0.0, 0.0), (0.5, 1.0), (1.0, 0.9)]),
        "falls at points 0, 1, 2: slopes 2 then -0.2"
    );
    assert_eq!(
        refusal(&[(0.0, 1.0), (1.0, 0.0)]),
        "falls at points 0, 1: slopes -1"
    );
    assert_eq!(refusal(&[]), "no points; give at least [[0, 0], [1, 1]]");
    assert_eq!(
        refusal(&[(0.0, 0.0), (1.0, f64::NAN)]),
        "point 1 is not finite"
    );
    assert_eq!(
        refusal(&[(0.0, 0.0), (1.0, 1.0), (1.0, 2.0)]),
        "share does not rise enough before point 2"
    );
    assert_eq!(
        refusal(&[(0.1, 0.0), (1.0, 1.0)]),
        "begins at (0.1, 0), but must begin at share 0 with a value of at least 0"
    );
}

#[test]
fn parameters_outside_their_range_are_refused() {
    let bad = [
        Shape::Log(0.0),
        Shape::Log(f64::INFINITY),
        Shape::Power(1.1),
        Shape::Power(-1.0),
        Shape::AlphaFair(1.0, 0.0),
        Shape::AlphaFair(f64::NAN, 1.0),
        Shape::SatExp(-0.1),
    ];
    for shape in bad {
        assert!(curve(shape.clone()).check().is_err(), "{shape:?}");
    }
    for (scale, cap) in [(0.0, 1.0), (f64::NAN, 1.0), (1.0, 0.0), (1.0, f64::NAN)] {
        let shape = Shape::Linear;
        assert!(Curve { shape, scale, cap }.check().is_err());
    }
}

#[test]
fn hull_is_minimal_and_reports_its_gap() {
    let points = [(0.0, 0.0), (0.2, 0.0), (0.4, 1.0), (0.6, 0.5), (1.0, 1.2)];
    let (hull, gap) = hull(&points).unwrap();
    assert_eq!(hull, [(0.0, 0.0), (0.4, 1.0), (1.0, 1.2)]);
    assert!((gap - (1.0 + 0.2 / 3.0 - 0.5)).abs() < 1e-12, "{gap}");
}

fn any_shape() -> impl Strategy<Value = Shape> {
    prop_oneof![
        (1e-320..1e300).prop_map(Shape::Log),
        (1e-9..=1.0).prop_map(Shape::Power),
        (1e-320..1e300, 1e-320..1e300).prop_map(|(alpha, s0)| Shape::AlphaFair(alpha, s0)),
        (0.01..5.0, 1e-3..10.0).prop_map(|(alpha, s0)| Shape::AlphaFair(alpha, s0)),
        (1e-320..1e300).prop_map(Shape::SatExp),
        (1e-3..50.0).prop_map(Shape::SatExp),
    ]
}

proptest! {
    #[test]
    fn valid_curves_are_increasing_and_concave(
        shape in any_shape(),
        a in 0.0..1.0,
        b in 0.0..1.0,
    ) {
        let curve = curve(shape);
        prop_assert_eq!(curve.check(), Ok(()));
        let (low, high) = (f64::min(a, b), f64::max(a, b));
        let shares = [low, f64::midpoint(low, high), high];
        let [at_low, middle, at_high] = shares.map(|s| curve.gain(s));
        prop_assert!((0.0..=1.0 + 1e-12).contains(&at_low), "{}", at_low);
        prop_assert!(at_low <= middle + 1e-12 && middle <= at_high + 1e-12);
        prop_assert!(middle >= f64::midpoint(at_low, at_high) - 1e-12);
    }

    #[test]
    fn a_hull_passes_the_check_and_is_never_below(
        steps in proptest::collection::vec((0.01..1.0, -1.0..1.0), 0..20),
    ) {
        let mut points = vec![(0.0, 5.0)];
        for (right, up) in steps {
            let (s, u): (f64, f64) = points[points.len() - 1];
            points.push((s + right, u + up));
        }
        let (upper, gap) = hull(&points).unwrap();
        prop_assert_eq!(curve(Shape::Pwl(upper.clone())).check(), Ok(()));
        for &(s, u) in &points {
            let above = upper[0].1 + above_first(&upper, s) - u;
            prop_assert!((-1e-9..=gap + 1e-9).contains(&above), "{}", above);
        }
    }
}
