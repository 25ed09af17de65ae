//! The two rule files: their meaning, their encodings and their errors.

use super::*;

const REDIRECTS: &str = "# moved
/old /new
/blog/* /news/:splat 302 # for now
/u/:name/:page.html /people/:name?page=:page
/img/*/thumb /small/:splat#top
/go* /:splat
/caf%C3%A9 https://other.test/café 308
/slash /slash/
https://old.test/* https://a.test/:splat 301!
/app/* /app.html 200
";

const HEADERS: &str = "/*
  X-A: 1
# styles
/*.css
  ! X-A
  X-File: :splat data: https:
https://:sub.pages.test/*
  X-Robots-Tag: noindex
";

fn url(text: &str) -> Visited<'_> {
    let (host, path) = text.split_once('/').unwrap();
    Visited {
        is_tls: true,
        host,
        path,
    }
}

fn redirected(text: &str, query: Option<&str>, has_file: bool) -> String {
    let found = Redirects::parse(REDIRECTS.as_bytes())
        .unwrap()
        .apply(url(text), query, has_file);
    found.map_or_else(String::new, |found| {
        format!("{} {}", found.status, found.target)
    })
}

#[test]
fn redirects_fill_splats_and_placeholders() {
    for (from, expected) in [
        ("/old", "301 /new"),
        ("/old/", "301 /new"),
        ("/older", ""),
        ("/old/a", ""),
        ("/blog", "302 /news/"),
        ("/blog/a/b/", "302 /news/a/b/"),
        ("/u/ann/7.html", "301 /people/ann?page=7"),
        ("/u/ann/.html", ""),
        ("/img/a/b/thumb", "301 /small/a/b#top"),
        ("/café", "308 https://other.test/caf%C3%A9"),
        ("/slash", "301 /slash/"),
        ("/slash/", ""),
        ("/app/inbox", "200 /app.html"),
    ] {
        assert_eq!(redirected(from, None, false), expected, "{from}");
    }
    assert_eq!(
        redirected("/img/a/thumb", Some("q=1"), false),
        "301 /small/a?q=1#top"
    );
}

#[test]
fn file_overrides_a_rule_unless_that_is_forced() {
    assert_eq!(redirected("/old", None, true), "");
    assert_eq!(
        redirected("old.test/old", None, true),
        "301 https://a.test/old"
    );
}

#[test]
fn visitors_path_stays_text() {
    for (from, expected) in [
        ("/go/evil.test", "301 /evil.test"),
        ("/go\\evil.test", "301 /%5Cevil.test"),
        ("/blog/a\r\nB: c?#", "302 /news/a%0D%0AB:%20c%3F%23"),
        ("/u/:page/a&b=c.html", "301 /people/:page?page=a%26b%3Dc"),
    ] {
        assert_eq!(redirected(from, None, false), expected);
    }
}

#[test]
fn all_matching_header_rules_apply_in_order() {
    let rules = HeaderRules::parse(HEADERS.as_bytes()).unwrap();
    let applied = |text| {
        let changes = rules.apply(url(text)).unwrap().into_iter();
        changes
            .map(|change| change.name + "=" + &change.value.unwrap_or_default())
            .collect::<Vec<_>>()
    };

    assert_eq!(
        applied("a.test/a/b\n.css"),
        ["x-a=1", "x-a=", "x-file=a/b%0A data: https:"]
    );
    assert_eq!(applied("x.pages.test/"), ["x-a=1", "x-robots-tag=noindex"]);
}

#[test]
fn files_as_people_save_them_equal_clean_ones() {
    let forms: [fn(&str) -> Vec<u8>; 4] = [
        |text| format!("\u{feff}{}", text.replace('\n', " \r\n")).into(),
        |text| text.replace("  ", "\t").replace(" /", "\t\u{a0}/").into(),
        |text| text.replace("  ", "").trim().into(),
        |text| {
            format!("\u{feff}{text}")
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect()
        },
    ];
    for saved in forms {
        assert_eq!(
            Redirects::parse(&saved(REDIRECTS)).unwrap(),
            Redirects::parse(REDIRECTS.as_bytes()).unwrap()
        );
        assert_eq!(
            HeaderRules::parse(&saved(HEADERS)).unwrap(),
            HeaderRules::parse(HEADERS.as_bytes()).unwrap()
        );
    }
}

#[test]
fn bad_rule_is_refused_with_its_line() {
    for (rule, cause) in [
        ("/api/* https://b.test/:splat 200", "proxy"),
        ("/a /b 302 Country=de", "conditions"),
        ("/a id=:id /b", "conditions"),
        ("/a", "FROM TO"),
        ("/a /b 999", "status"),
        ("/*/* /b", "one *"),
        ("/* https://b.test:splat", "host"),
        ("/a /b\0", "control"),
    ] {
        let error = Redirects::parse(format!("/x /y\n\n{rule}").as_bytes()).unwrap_err();
        assert!(
            error.line == 3 && error.problem.contains(cause),
            "{rule}: {error}"
        );
    }

    for rule in [
        "Connection: close",
        "! Opus-Node",
        "Basic-Auth: a:b",
        "no colon",
        "a b: c",
    ] {
        assert_eq!(
            HeaderRules::parse(format!("/*\n  {rule}").as_bytes())
                .unwrap_err()
                .line,
            2
        );
    }
    assert_eq!(HeaderRules::parse(b"A: b").unwrap_err().line, 1);
}

#[test]
fn oversized_file_is_refused_where_it_exceeds_its_limit() {
    for (line, count, expected) in [("/a /b\n", 20_000, 10_001), ("#######\n", 200_000, 131_072)] {
        assert_eq!(
            Redirects::parse(line.repeat(count).as_bytes())
                .unwrap_err()
                .line,
            expected
        );
    }
}

#[test]
fn rule_skips_its_own_target_and_escapes_stay_text() {
    let rules =
        Redirects::parse("/é /é/\n/é/* /app 200\n/Help%3AContents /help".as_bytes()).unwrap();
    for (path, expected) in [
        ("é", Some("/%C3%A9/")),
        ("é/", Some("/app")),
        ("Help:Contents", Some("/help")),
        ("Helpdesk", None),
    ] {
        let found = rules.apply(
            Visited {
                is_tls: false,
                host: "a",
                path,
            },
            None,
            false,
        );
        assert_eq!(found.map(|found| found.target).as_deref(), expected);
    }
}
