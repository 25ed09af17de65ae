//! The node's metrics, rendered from made-up values.

use opus_ipc::message::AppTraffic;

use opus_http::metrics::Format;

use super::*;
use crate::page::sample::{app, check, status};

fn assert_has(text: &str, lines: &[&str]) {
    for line in lines {
        assert!(text.lines().any(|it| it == *line), "{line}: {text}");
    }
}

/// The samples of `opus_carried_bytes_total` after a scrape that finds `apps`, by labels.
fn carried(series: &mut Series, apps: &[AppTraffic]) -> BTreeMap<String, u64> {
    let apps = Some(apps.to_vec());
    let text = render(&Status { apps, ..status() }, series).finish();
    let sample = |line: &str| {
        let rest = line.strip_prefix("opus_carried_bytes_total")?;
        let (labels, value) = rest.rsplit_once(' ')?;
        Some((labels.replace('"', ""), value.parse().ok()?))
    };
    text.lines().filter_map(sample).collect()
}

#[test]
fn renders_the_status_in_base_units() {
    let text = render(&status(), &mut Series::default()).finish();
    let lines = [
        "opus_healthy 1",
        "opus_peers{path=\"direct\"} 3",
        "opus_peers{path=\"relay\"} 2",
        "opus_network_nodes 1",
        "opus_sent_bytes_total 5368709120",
        "opus_carried_bytes_total{app=\"news.yqzr2w3kabcd\",why=\"plan\"} 3221225472",
        "opus_limit_up_bytes_per_second 1250000",
        "opus_limit_month_bytes 536870912000",
        "opus_limit_disk_bytes +Inf",
    ];
    assert_has(&text, &lines);
}

#[test]
fn escapes_labels_and_merges_checks_of_one_name() {
    let name = "a\"b\\c\nd";
    let checks = Some(vec![check(name, Some("broken")), check(name, None)]);
    let text = render(&Status { checks, ..status() }, &mut Series::default()).finish();
    assert_has(&text, &[r#"opus_check_ok{check="a\"b\\c\nd"} 0"#]);
    assert_eq!(text.matches("opus_check_ok{").count(), 1);
}

#[test]
fn counter_keeps_its_value_when_the_reason_changes() {
    let mut series = Series::default();
    carried(&mut series, &[app("a.x", "plan", 100)]);
    carried(&mut series, &[app("a.x", "attached", 130)]);
    let samples = carried(&mut series, &[app("a.x", "plan", 131)]);
    assert_eq!(samples["{app=a.x,why=plan}"], 101);
    assert_eq!(samples["{app=a.x,why=attached}"], 30);
}

#[test]
fn labels_are_limited_and_stay_with_their_applications() {
    let mut series = Series::default();
    let numbered = |n| app(&format!("a{n}.x"), "plan", n);
    let mut apps: Vec<_> = (1..=70).map(numbered).collect();
    let first = carried(&mut series, &apps);
    assert_eq!(first["{app=other,why=plan}"], 1 + 2 + 3 + 4 + 5 + 6);
    let own = first.keys().filter(|labels| !labels.contains("other"));
    assert_eq!(own.count(), APPS_MAX);

    apps[0].carried += 1_000;
    apps.extend([numbered(900), app("*", "plan", 5)]);
    let second = carried(&mut series, &apps);
    assert!(first.keys().eq(second.keys()));
    let total: u64 = apps.iter().map(|app| app.carried).sum();
    assert_eq!(second.values().sum::<u64>(), total);
}

#[test]
fn row_that_moves_to_the_overflow_counts_once() {
    let mut series = Series::default();
    carried(&mut series, &[app("a.x", "plan", 100)]);
    let samples = carried(&mut series, &[app("*", "plan", 107), app("b.x", "plan", 1)]);
    assert_eq!(samples["{app=a.x,why=plan}"], 100);
    assert_eq!(samples["{app=other,why=plan}"], 7);
    assert_eq!(samples.values().sum::<u64>(), 108);
}

#[test]
fn classic_format_declares_counters_with_their_suffix() {
    let open = "# TYPE a counter\n# HELP a Two words.\na_total 1\n\
                # TYPE b_seconds gauge\n# UNIT b_seconds seconds\n# HELP b_seconds B.\n# EOF\n";
    let classic = "# TYPE a_total counter\n# HELP a_total Two words.\na_total 1\n\
                   # TYPE b_seconds gauge\n# HELP b_seconds B.\n# EOF\n";
    assert_eq!(Format::Classic.convert(open.to_owned()), classic);
    assert_eq!(Format::OpenMetrics.convert(open.to_owned()), open);
}

#[test]
fn follows_the_preference_of_the_scraper() {
    let open = "application/openmetrics-text";
    for (accept, format) in [
        (String::new(), Format::Classic),
        ("*/*".to_owned(), Format::Classic),
        (open.to_owned(), Format::OpenMetrics),
        (
            format!("{open};q=0.7,text/plain;q=0.5"),
            Format::OpenMetrics,
        ),
        (format!("{open}; q=0.5, text/plain"), Format::Classic),
        (format!("{open};q=0"), Format::Classic),
    ] {
        assert_eq!(Format::accepted(&accept), format, "{accept}");
    }
}
