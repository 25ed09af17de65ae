//! Tests of the validation, rounding and encoding of key specs.

use opus_core::pack::{from_bytes, to_bytes};
use proptest::prelude::*;

use super::*;

fn load() -> KeySpec {
    KeySpec {
        age_max: Duration::from_secs(10),
        ..KeySpec::new(Function::Mean, (0.0, 100.0), 0.01)
    }
}

#[test]
fn rejects_invalid_specs_with_a_reason() {
    let error = |change: fn(&mut KeySpec)| {
        let mut spec = load();
        change(&mut spec);
        spec.checked().unwrap_err()
    };
    assert_eq!(error(|it| it.range = (f64::NAN, 1.0)), KeyError::RangeEnd);
    assert_eq!(error(|it| it.range = (3.0, 3.0)), KeyError::RangeNarrow);
    assert_eq!(
        error(|it| it.tolerance = Tolerance::Total(-0.1)),
        KeyError::Tolerance
    );
    assert_eq!(
        error(|it| it.function = Function::TopK(17)),
        KeyError::TopLength
    );
    assert_eq!(error(|it| it.sibling = f32::NAN), KeyError::Sibling);
    assert_eq!(error(|it| it.age_max = Duration::ZERO), KeyError::Age);
    assert!(KeySpec::MEMBERS.checked().is_ok());
}

#[test]
fn range_widens_to_contain_rounded_values() {
    let spec = KeySpec {
        range: (0.1, 0.3),
        ..load()
    };
    let spec = spec.checked().unwrap();
    assert!(spec.range.0 <= 0.1 && spec.range.1 >= 0.3);
    for value in [0.1, 0.2, 0.3, -9.0, 9.0, f64::INFINITY] {
        let admitted = f64::from(spec.admit(value).unwrap());
        assert!(admitted >= spec.range.0 && admitted <= spec.range.1);
    }
    assert_eq!(spec.admit(f64::NAN), None);
}

#[test]
fn spec_round_trips_in_20_bytes() {
    let spec = load().checked().unwrap();
    let bytes = to_bytes(&spec);
    assert_eq!(bytes.len(), 20);
    assert_eq!(from_bytes(&bytes), Ok(spec));
    let spec = KeySpec {
        function: Function::TopK(16),
        tolerance: Tolerance::PerLevel([0.1, 0.2, 0.3, 0.4, 0.5, 0.6]),
        mode: Mode::Statistical,
        urgency: Urgency::Eager,
        ..spec
    };
    assert_eq!(from_bytes(&to_bytes(&spec)), Ok(spec));
}

proptest! {
    #[test]
    fn arbitrary_bytes_decode_to_valid_spec_or_fail(
        bytes in proptest::collection::vec(any::<u8>(), 0..50),
    ) {
        if let Ok(spec) = from_bytes::<KeySpec>(&bytes) {
            prop_assert_eq!(spec.checked(), Ok(spec));
        }
    }
}
