//! Rates, sizes and durations on the command line.

use std::time::Duration;

use opus_core::units;

/// Parses a positive rate such as `200Mbit/s` into bit/s, as `opus-node` does.
pub(crate) fn rate(text: &str) -> Result<u64, String> {
    positive(units::rate(text), "200Mbit/s")
}

/// Parses a positive size such as `1GiB` into bytes, as `opus-node` does.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    positive(units::size(text), "1GiB")
}

/// Parses a positive duration such as `5min`, `90 s` or `1h30m`. A bare number is seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    // For `humantime`, `M` is a month.
    let mut text = text.trim().to_ascii_lowercase();
    if text.parse::<f64>().is_ok() {
        text.push('s');
    }

    match humantime::parse_duration(&text) {
        Ok(duration) if duration >= Duration::from_millis(1) => Ok(duration),
        Ok(_) | Err(_) => {
            Err("it is not a positive duration; write it like 90s, 5min or 1h".into())
        }
    }
}

fn positive(parsed: Result<u64, units::UnitError>, example: &str) -> Result<u64, String> {
    match parsed {
        Ok(0) => Err(format!("it must be more than 0, such as {example}")),
        Ok(value) => Ok(value),
        Err(error) => Err(format!("{error}; write it like {example}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_durations_in_common_spellings() {
        for text in [
            "90",
            " 90.0 ",
            "90s",
            "90 s",
            "1.5M",
            "0.025h",
            "1.5min",
            "1m30s",
            "1 Minute 30 sec",
            "90000ms",
        ] {
            assert_eq!(duration(text), Ok(Duration::from_secs(90)), "{text}");
        }
        let huge = format!("{}h", "9".repeat(40));
        for text in [
            "",
            "0",
            "0s",
            "-5s",
            "min",
            "5 lightyears",
            "1m30",
            "1,5min",
            &huge,
        ] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn rejects_zero_and_ambiguous_amounts_with_an_example() {
        assert_eq!(rate("200Mbit/s"), Ok(200_000_000));
        assert_eq!(size("1GiB"), Ok(1 << 30));
        assert!(rate("0").unwrap_err().contains("200Mbit/s"));
        assert!(rate("200M").unwrap_err().contains("bits or bytes"));
        assert!(size("512M").unwrap_err().contains("1GiB"));
    }
}
