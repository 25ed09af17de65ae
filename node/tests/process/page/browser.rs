//! The page in headless Chromium: its numbers and updates, the keyboard, and screen readers.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::send_film;
use crate::bench::{Bench, Chromium, Namespaces, assert_has, eventually, require_programs};

pub(super) const URL: &str = "http://127.0.0.1:4880/";

/// Fields that grow all the time.
const INCREASING: [&str; 4] = [
    "uptime_ms",
    "traffic.sent",
    "traffic.received",
    "traffic.month",
];

/// Fields that rise and fall all the time.
const VARYING: [&str; 3] = ["traffic.up", "traffic.down", "resources.memory"];

/// Counts the changes of live regions in `announced`.
const LISTEN: &str = "
    window.announced = 0;
    for (const region of document.querySelectorAll('[role=status], [role=alert], [aria-live]')) {
        const changes = {childList: true, characterData: true, subtree: true};
        new MutationObserver(() => announced++).observe(region, changes);
    }";

/// The lowest contrast of any text on its background, as WCAG 2 defines it.
pub(super) const CONTRAST_MIN: &str = r"{
    const luminance = (colour) => colour.match(/[\d.]+/g).slice(0, 3)
        .map((c) => c / 255).map((c) => c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4)
        .reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0.05);
    const background = (element) => {
        const colour = getComputedStyle(element).backgroundColor;
        return colour.startsWith('rgba') ? background(element.parentElement) : colour;
    };
    Math.min(...[...document.querySelectorAll('body *')].map((element) => {
        const ratio = luminance(getComputedStyle(element).color) / luminance(background(element));
        return Math.max(ratio, 1 / ratio);
    }))
}";

/// Like [`Namespaces::enter`], for a test that needs Chromium.
pub(super) async fn enter_with_browser() -> bool {
    require_programs(&["chromium"]);
    Namespaces::NETWORK_AND_PROCESSES.enter().await
}

/// Waits for the next update of the page.
pub(super) async fn updated(page: &mut Chromium) {
    let uptime = "document.getElementById('uptime_ms').value";
    let before = page.eval(uptime).await;
    page.until(&format!("{uptime} != {before}")).await;
}

/// Opens the sections with details, as a reader can.
pub(super) async fn unfold(page: &mut Chromium) {
    page.eval("document.querySelectorAll('.folded > details').forEach((part) => part.open = true)")
        .await;
}

/// The field of `status --json` that the id of a `data` element names.
fn field(status: &Value, id: &str) -> Option<f64> {
    let Some(rest) = id.strip_prefix("apps.") else {
        let pointer = format!("/{}", id.replace('.', "/"));
        return status.pointer(&pointer)?.as_f64();
    };
    let (name, field) = rest.rsplit_once('.')?;
    let mut apps = status["apps"].as_array()?.iter();
    apps.find(|app| app["app"] == name)?[field].as_f64()
}

/// Waits until the page agrees with `status --json`, and returns its numbers by id.
async fn agreed_numbers(bench: &Bench, page: &mut Chromium) -> BTreeMap<String, f64> {
    let read = "Object.fromEntries([...document.querySelectorAll('data')]
        .map((data) => [data.id, Number(data.value)]))";
    eventually("the page agrees with the status", async || {
        let before = bench.json("--socket a/s status").await;
        let later = format!("uptime_ms.value > {}", before["uptime_ms"]);
        page.until(&later).await;
        let numbers: BTreeMap<String, f64> = serde_json::from_value(page.eval(read).await).unwrap();
        let after = bench.json("--socket a/s status").await;
        let differs =
            |&(id, &shown): &(&String, &f64)| match [field(&before, id), field(&after, id)] {
                [Some(_), Some(_)] if VARYING.contains(&&**id) => false,
                [Some(low), Some(high)] if INCREASING.contains(&&**id) => {
                    !(low..=high).contains(&shown)
                }
                [_, now] => now != Some(shown),
            };
        let different: Vec<_> = numbers.iter().filter(differs).collect();
        println!("different from the status: {different:?}");
        different.is_empty().then_some(numbers)
    })
    .await
}

/// No exception, no violation of the page's policy, and no request except for the page.
pub(super) fn assert_quiet(page: &Chromium) {
    for event in &page.events {
        match event["method"].as_str().unwrap() {
            "Runtime.exceptionThrown" | "Log.entryAdded" => panic!("{event}"),
            "Network.requestWillBeSent" => assert_eq!(event["params"]["request"]["url"], URL),
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, chromium"]
async fn numbers_follow_the_node_and_survive_its_restart() {
    if !enter_with_browser().await {
        return;
    }
    let bench = Bench::new();
    let mut a = bench.local("a", "--set limits.up=80Mbit/s").await;
    let mut page = Chromium::open(&bench, URL).await;
    page.eval(LISTEN).await;
    let b = send_film(&bench, &a).await;
    let numbers = agreed_numbers(&bench, &mut page).await;
    let film = a.status().await.apps.unwrap().remove(0).app;
    assert!(numbers[&format!("apps.{film}.own")] >= 3e5, "{numbers:?}");
    assert!(numbers.contains_key(&format!("apps.{film}.carried")));
    assert_eq!(numbers.get("limits.up"), Some(&8e7));
    assert_eq!(page.eval("announced").await, 0, "numbers are not announced");
    assert_screen_reader_gets_the_structure(&mut page).await;
    assert_quiet(&page);

    drop(b);
    a.kill().await;
    let notice = "document.getElementById('notice').textContent";
    page.until(&format!("{notice}.includes('does not answer')"))
        .await;
    assert_eq!(page.eval("announced").await, 1);
    a.start().await;
    page.until(&format!("{notice} == ''")).await;
    let rows = page
        .eval("document.querySelectorAll('#apps tr').length")
        .await;
    assert_eq!(rows, 0, "a restarted node has no applications yet");
}

/// Sets the width of the window, and checks that the page needs no horizontal scrolling.
pub(super) async fn assert_fits(page: &mut Chromium, width: u32) {
    let screen = json!({"width": width, "height": 600, "deviceScaleFactor": 1, "mobile": false});
    page.call("Emulation.setDeviceMetricsOverride", screen)
        .await;
    let overflow = "(root => root.scrollWidth - root.clientWidth)(document.documentElement)";
    assert_eq!(page.eval(overflow).await, 0, "at {width} px");
}

async fn assert_screen_reader_gets_the_structure(page: &mut Chromium) {
    unfold(page).await;
    for width in [1_000, 320] {
        assert_fits(page, width).await;
        let tree = page.accessibility().await;
        let names = |role: &str| {
            let nodes = tree.iter().filter(|node| node.role == role);
            nodes.map(|node| node.name.as_str()).collect::<Vec<_>>()
        };
        for landmark in ["banner", "main", "contentinfo"] {
            assert_eq!(names(landmark).len(), 1, "{landmark}");
        }
        let sections = [
            "Machines",
            "Running",
            "Network",
            "Trees and replicas",
            "Traffic in the last hour",
            "Applications",
            "Limits",
            "Lend less",
            "Health",
        ];
        assert_eq!(names("region"), sections);
        assert!(sections.iter().all(|it| names("heading").contains(it)));
        assert_eq!(names("table")[0], "Peers");
        assert!(names("table").ends_with(&sections[5..7]));
        assert!(names("columnheader").contains(&"Carried for others"));
        let rows = names("rowheader");
        let rows = &rows[rows.len() - 6..];
        assert!(rows[0].starts_with("film owner "), "{rows:?}");
        assert_eq!(
            rows[1..],
            ["Upload", "Download", "This month", "Memory", "Disk"]
        );
        assert!(names("cell").contains(&"80 Mbit/s"), "{tree:?}");
        assert!(names("cell").contains(&"0 B"), "labels are not repeated");
        assert_eq!(
            names("image").len(),
            2,
            "the map and the chart, but no bars"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, chromium"]
async fn keyboard_reaches_everything_and_updates_keep_the_place() {
    if !enter_with_browser().await {
        return;
    }
    let bench = Bench::new();
    let _a = bench.local("a", "").await;
    let mut page = Chromium::open(&bench, URL).await;
    let mut stops = Vec::new();
    for _ in 0..18 {
        page.press("Tab").await;
        stops.push(page.focused().await);
        let outline = page.eval("getComputedStyle(document.activeElement).outlineStyle");
        assert_eq!(outline.await, "solid", "{stops:?}");
        if page
            .eval("document.activeElement.matches('.folded > details > summary')")
            .await
            == true
        {
            page.press("Enter").await;
        }
    }
    assert_eq!(stops[0], "button Pause updates");
    assert!(
        stops[1].ends_with(" Network") && stops[15].ends_with(" Health"),
        "{stops:?}"
    );
    assert_eq!(stops[2], "button Copy this node's id");
    let copies = stops
        .iter()
        .filter(|stop| stop.starts_with("button Copy command: "));
    assert_eq!(copies.count(), 7, "{stops:?}");
    assert!(stops[16].ends_with(" checks passed"), "{stops:?}");
    assert_eq!(stops[17], "link Prometheus metrics");

    page.eval("document.querySelector('#passed summary').focus()")
        .await;
    page.press("Enter").await;
    let select = "{ const text = document.getElementById('uptime_ms').firstChild;
        getSelection().setBaseAndExtent(text, 0, text, text.length); }";
    page.eval(select).await;
    page.eval("document.querySelector('#passed summary').focus()")
        .await;
    let place = "[scrollY > 0 && scrollY, document.activeElement.tagName, passed.open]";
    let before = page.eval(place).await;
    assert!(before[0].is_number() && before[2] == true, "{before}");
    updated(&mut page).await;
    assert_eq!(page.eval(place).await, before);
    let uptime = page
        .eval("document.getElementById('uptime_ms').textContent")
        .await;
    assert_eq!(page.eval("getSelection().toString()").await, uptime);

    copy_and_run_a_command(&bench, &mut page).await;

    page.eval("document.getElementById('pause').focus()").await;
    page.press(" ").await;
    assert_eq!(page.focused().await, "button Resume updates");
    let stands_still = "new Promise((done) => { const before = uptime_ms.value;
        setTimeout(() => done(uptime_ms.value == before), 2500); })";
    assert_eq!(page.eval(stands_still).await, true);
    page.press(" ").await;
    updated(&mut page).await;
    assert_quiet(&page);
}

/// Copies the first command that lends less, and runs it.
async fn copy_and_run_a_command(bench: &Bench, page: &mut Chromium) {
    let clipboard = json!({"permissions": ["clipboardReadWrite", "clipboardSanitizedWrite"]});
    page.call("Browser.grantPermissions", clipboard).await;
    page.eval("lend.parentNode.focus()").await;
    page.press("Tab").await;
    page.press("Enter").await;
    page.until("spoken.textContent.startsWith('Copied')").await;
    let copied = page.eval("navigator.clipboard.readText()").await;
    let arguments = copied.as_str().unwrap().strip_prefix("opus-node ").unwrap();
    bench.json(arguments).await;
    page.until("document.body.innerText.includes('carry = attached')")
        .await;
    // The focused row is gone, because its command lends no less than the node does now.
    assert_eq!(page.focused().await, "heading Lend less");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, chromium"]
async fn findings_are_legible_text_without_addresses() {
    if !enter_with_browser().await {
        return;
    }
    let bench = Bench::new();
    let name = "<b>'\"&amp;<img/src=x/onerror=alert(1)>";
    let a = bench.local(name, "--bootstrap /ip4/127.0.0.77/tcp/9").await;
    eventually("a finding with the address", async || {
        a.status().await.cause?.contains("127.0.0.77").then_some(())
    })
    .await;
    let mut page = Chromium::open(&bench, URL).await;
    unfold(&mut page).await;
    updated(&mut page).await;
    let text = page.eval("document.body.innerText").await;
    let text = text.as_str().unwrap();
    assert_has(text, "needs attention");
    assert_has(text, "[address]");
    assert!(text.contains("&amp;<img/src=x/onerror=alert(1)>"), "{text}");
    assert_eq!(
        page.eval("document.querySelector('b, img')").await,
        Value::Null
    );
    let html = page.eval("document.documentElement.outerHTML").await;
    assert!(!html.as_str().unwrap().contains("127.0.0."), "{html}");
    let mut backgrounds = Vec::new();
    for scheme in ["light", "dark"] {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        page.call("Emulation.setEmulatedMedia", media).await;
        let contrast = page.eval(CONTRAST_MIN).await.as_f64().unwrap();
        assert!(contrast >= 4.5, "{scheme}: {contrast}");
        backgrounds.push(
            page.eval("getComputedStyle(document.body).background")
                .await,
        );
    }
    assert_ne!(backgrounds[0], backgrounds[1]);
    assert_quiet(&page);
}
