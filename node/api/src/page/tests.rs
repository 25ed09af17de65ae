//! The page, rendered from made-up values.

use std::collections::BTreeSet;

use super::{
    sample::{NOW_S, app, check, overview, status},
    *,
};

/// The text of the page's `main` element, without tags.
fn text(status: &Status) -> String {
    let page = render(status, &overview(12), NOW_S);
    let (_, main) = page.split_once("<main").unwrap();
    let (main, _) = main.split_once("</main>").unwrap();
    let texts = main.split('<').filter_map(|part| part.split_once('>'));
    texts.map(|(_, text)| text).collect()
}

fn failing(problem: &str) -> Status {
    Status {
        verdict: Verdict::Degraded,
        cause: Some(problem.to_owned()),
        fix: Some(problem.to_owned()),
        checks: Some(vec![check("peers", Some(problem))]),
        ..status()
    }
}

#[test]
fn begins_with_one_sentence() {
    let mut status = status();
    let sentence = "This node is healthy, carries for 1 application and sends 3.1 of 10 Mbit/s.";
    assert!(text(&status).starts_with(sentence), "{}", text(&status));
    status.apps.as_mut().unwrap()[0].to = 0;
    status.limits.as_mut().unwrap().up = None;
    status.draining = true;
    let sentence =
        "This node is shutting down, has carried for 1 application and sends 3.1 Mbit/s.";
    assert!(text(&status).starts_with(sentence), "{}", text(&status));
}

#[test]
fn numbers_have_their_json_path_and_ids_are_unique() {
    let mut status = failing("no peer");
    let apps = status.apps.as_mut().unwrap();
    apps.extend([app("", "circuit", 7), app("*", "plan", 8)]);
    let page = render(&status, &overview(12), NOW_S);
    for datum in [
        r#"<data id="traffic.up" value="3100000">3.1 Mbit/s</data>"#,
        r#"<data id="limits.month" value="536870912000">500 GiB</data>"#,
        r#"<data id="apps.news.yqzr2w3kabcd.carried" value="3221225472">3.0 GiB</data>"#,
        r#"<data id="apps..carried" value="7">7 B</data>"#,
    ] {
        assert!(page.contains(datum), "{datum}");
    }
    assert!(!page.contains("limits.disk") && page.contains("no limit"));
    let mut ids = BTreeSet::new();
    for rest in page.split(" id=\"").skip(1) {
        let (id, _) = rest.split_once('"').unwrap();
        assert!(ids.insert(id), "{id} appears twice");
    }
}

#[test]
fn states_the_outlook_for_the_month() {
    let mut status = status();
    let shows = |status: &Status, words| assert!(text(status).contains(words), "{}", text(status));
    shows(&status, "ends on 1 January 2027, 00:00 UTC (in 6 days)");
    shows(&status, "the budget lasts");
    shows(&status, "from the default download and monthly limits");
    status.resources.as_mut().unwrap().month_runs_out_s = Some(NOW_S + 3 * 3_600);
    shows(&status, "out on 26 December 2026, 03:00 UTC (in 3 hours)");
    status.traffic.as_mut().unwrap().month = 500 << 30;
    shows(&status, "The budget is used up.");
    status.limits.as_mut().unwrap().month = None;
    assert!(!text(&status).contains("budget"));
}

#[test]
fn extreme_values_keep_bars_in_range() {
    let mut status = status();
    status.traffic.as_mut().unwrap().up = u64::MAX;
    let limits = status.limits.as_mut().unwrap();
    (limits.up, limits.down) = (Some(1), Some(0));
    let full_bars = render(&status, &overview(12), NOW_S)
        .matches("<rect width=\"100%\"")
        .count();
    assert_eq!(full_bars, 2);
}

#[test]
fn shows_no_addresses() {
    let status = failing("the node at /ip4/203.0.113.7/tcp/1 does not answer");
    let page = render(&status, &overview(12), NOW_S);
    assert_eq!(page.matches("at [address] does not answer").count(), 3);
    assert!(!page.contains("203.0.113") && !page.contains("192.0.2"));
}

#[test]
fn points_out_old_and_detached_trees() {
    let mut overview = overview(12);
    overview.apps[0].age_s = 40;
    let tree = overview.apps[0].tree.as_mut().unwrap();
    tree.root = "another".to_owned();
    tree.complete = false;
    let page = render(&status(), &overview, NOW_S);
    for words in [
        "up to 40 seconds old",
        "cut off from the root",
        "may be missing",
    ] {
        assert!(page.contains(words), "{words}");
    }
}

#[test]
fn names_stay_text() {
    let name = "\"><img src=x onerror=alert(1)>";
    let status = Status {
        network: name.to_owned(),
        version: name.to_owned(),
        socket: name.to_owned(),
        carry: Some(name.to_owned()),
        apps: Some(vec![app(&format!("{name}.{name}"), name, 1)]),
        checks: Some(vec![check(name, Some(name)), check(name, None)]),
        ..failing(name)
    };
    let page = render(&status, &overview(12), NOW_S);
    assert!(!page.contains("<img"));
    assert!(page.contains("&quot;&gt;&lt;img src=x"));
}
