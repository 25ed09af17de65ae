//! The login in headless Chromium, over HTTPS at two gateways.

use std::fs;

use serde_json::json;
use tokio::process::Command;

use super::private_pair;
use crate::{
    bench::{Chromium, assert_has},
    gateway::web::enter_with,
};

/// Keeps the socket in `socket`, and yields its first message.
const CONNECT: &str = "new Promise((done) => {
    window.socket = new WebSocket(`wss://${location.host}/`);
    socket.onmessage = (message) => done(message.data);
    socket.onerror = () => done('refused');
})";

async fn text(browser: &mut Chromium, url: &str) -> String {
    browser.load(url).await;
    browser
        .until(&format!(
            "location.href == '{url}' && document.readyState == 'complete'"
        ))
        .await;
    browser.eval("document.body.innerText").await.to_string()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, openssl, chromium"]
async fn chromium_logs_in_once_for_two_gateways() {
    if !enter_with(&["openssl", "chromium"]).await {
        return;
    }
    let ([east, west], _share) = private_pair().await;
    east.home.self_sign().await;
    for file in ["server.pem", "server.key"] {
        fs::copy(east.home.path(file), west.home.path(file)).unwrap();
    }
    let [first, second] = [&east, &west].map(|one| format!("https://own.test:{}/", one.port));
    for (gateway, url) in [(&east, &first), (&west, &second)] {
        let flags = "--login --key owner.key --cert server.pem --cert-key server.key";
        gateway.run(&format!("gateway add web {url} {flags}")).await;
    }
    let link = east
        .run(&format!("gateway invite {first} --label Zoë"))
        .await;
    let link = link.trim().replace(&first, &second);

    let rules = "--host-resolver-rules=MAP own.test 127.0.0.1, MAP * ~NOTFOUND";
    let mut browser = Chromium::start_by(&east.home, Command::new("sh"), &[rules]).await;
    browser
        .call(
            "Security.setIgnoreCertificateErrors",
            json!({"ignore": true}),
        )
        .await;
    assert_has(&text(&mut browser, &first).await, "needs a login");
    assert_eq!(browser.eval(CONNECT).await, "refused");

    assert_has(&text(&mut browser, &link).await, "You are invited");
    browser
        .eval("document.querySelector('button').click()")
        .await;
    browser
        .until("document.readyState == 'complete' && !document.querySelector('button')")
        .await;
    let page = browser.eval("document.body.innerText").await.to_string();
    assert_has(&page, "opus-visitor: Zoë");
    assert_has(&text(&mut browser, &link).await, "has been used");

    for url in [&second, &first] {
        assert_has(&text(&mut browser, url).await, "opus-visitor: Zoë");
        let protocol = "performance.getEntriesByType('navigation')[0].nextHopProtocol";
        assert_eq!(browser.eval(protocol).await, "h2");
        assert_eq!(browser.eval("document.cookie").await, "");
        let post = "fetch('/', {method: 'POST'}).then((reply) => reply.status)";
        assert_eq!(browser.eval(post).await, 200);
    }
    // The other port is another origin, to which the browser sends the cookie too.
    let foreign = CONNECT.replace("${location.host}", &format!("own.test:{}", west.port));
    assert_eq!(browser.eval(&foreign).await, "refused");
    assert_eq!(browser.eval(CONNECT).await, "hi");

    west.run(&format!("gateway revoke {second} Zoë")).await;
    browser.until("socket.readyState == WebSocket.CLOSED").await;
    assert_has(&text(&mut browser, &second).await, "login is not valid");
}
