//! Reads the status page of a real cluster in Chromium.

#![expect(clippy::indexing_slicing, reason = "a test of a missing value has failed")]

mod chromium;
mod scene;

use anyhow::Result;
use portolan_e2e::{Cluster, HTTP_PORT};
use portolan_testbed::Namespace;
use serde_json::json;

use chromium::Browser;

#[test]
#[ignore = "needs root and Chromium: make test-browser"]
fn the_page_explains_a_cluster_of_fifty_services() -> Result<()> {
    let (mut cluster, mut tasks) = scene::start()?;
    let clients = scene::clients(&cluster)?;
    let busiest = clients[0].1.ipv4().to_string();
    let host =
        Namespace::of_process(&format!("pt-{}-ui", cluster.lab.prefix()), cluster.agent(0)?.pid())?;
    let browser = Browser::start(&host)?;
    browser.open(&format!("http://127.0.0.1:{HTTP_PORT}/#map"))?;
    map(&browser)?;
    lists(&browser)?;
    from_another_machine(&cluster, &busiest)?;

    cluster.cli(0, &["ban", &clients[3].1.ipv4().to_string()])?;
    browser.click("nav [href='#overview']")?;
    browser.expect("text('#problems')", "No problems on 3 nodes")?;
    browser.expect(
        "[column('ports', 'Service')[0], column('clients', 'Client')[0]]",
        ["shop_web", &busiest],
    )?;
    browser.expect("text('#clients .badge')", "banned")?;
    browser.resize(1300, 720)?;
    browser.screenshot("status")?;
    browser.resize(1440, 900)?;
    cluster.wait_for(1, "status shows the traffic", &["status"], |it| {
        it["traffic"]["new"].as_u64() > Some(100)
    })?;

    // Only n2 has the clients of this service, and only n3 has a port that is taken.
    tasks.remove("wiki_web").map(|task| cluster.retire(task)).transpose()?;
    let _taken = cluster.node(2).enter(|| Ok(std::net::TcpListener::bind("0.0.0.0:9000")?))?;
    cluster.apply(0, "services: {constructor: {ports: ['9000:80']}}")?;
    browser.expect("column('ports', 'Service')[0]", "wiki_web")?;
    browser.expect("/9000.*Reported by n3/.test(text('#problems.bad'))", true)?;
    browser.screenshot("failing")?;
    browser.expect("fitsWindow('main > *, main table')", true)?;
    browser.click("nav [href='#services']")?;
    browser.expect("text('main').includes('constructor')", true)?;
    browser.click("nav [href='#overview']")?;

    cluster.kill_agent(2)?;
    browser.expect("/no answer from n3.*missing from n3/.test(text('main'))", true)?;
    browser.expect_no_errors()?;
    cluster.kill_agent(0)?;
    browser.expect("text('#outage').includes('has been unreachable since')", true)?;
    browser.screenshot("outage")
}

fn map(browser: &Browser<'_>) -> Result<()> {
    browser.expect("texts('.box title').filter(it => !it.startsWith('(')).length", 50)?;
    browser.screenshot("map")?;
    browser.expect("all('.stack rect').length", 10)?;
    browser.expect("crossings()", json!([]))?;
    browser.expect("fitsWindow('.box, .stack, .edge')", true)?;
    browser.expect("all('.box rect')[0].getBoundingClientRect().height > 14", true)?;
    browser.expect("texts('.box.failing title')", ["mail_cache"])?;
    browser.expect("texts('.edge.refused')", ["shop_web to shop_db: 80/tcp"])?;

    browser.click(".toolbar [href*=removed]")?;
    browser.expect("texts('.box.absent title').includes('old')", true)?;
    browser.click(".box[href$=shop_db]")?;
    browser.expect("texts('.box title')", ["shop_api", "shop_db", "shop_web", "shop_worker"])?;
    browser.expect("texts('#rules td')", ["api, worker", "anybody", "are refused"])?;
    browser.screenshot("service")?;
    browser.click("#callers [href$=shop_api]")?;
    browser.expect("column('destinations', 'To')", ["billing_api", "shop_cache", "shop_db"])?;
    browser.click(".stack[href$=billing]")?;
    browser.expect(
        "texts('.box title').filter(it => !it.startsWith('billing'))",
        ["(outside)", "shop_api"],
    )
}

fn lists(browser: &Browser<'_>) -> Result<()> {
    for (view, rows) in [("services", 50), ("nodes", 3), ("tasks", 50)] {
        browser.click(&format!("nav [href='#{view}']"))?;
        browser.expect("all('tbody')[0].rows.length", rows)?;
        browser.screenshot(view)?;
    }
    browser.click("nav [href='#events']")?;
    browser.expect("column('events', 'Event').some(it => it.includes('is in rotation'))", true)?;
    browser.screenshot("events")
}

/// Only n2 has `http_show_clients`.
fn from_another_machine(cluster: &Cluster, busiest: &str) -> Result<()> {
    let browser = Browser::start(&cluster.client)?;
    browser.resize(400, 900)?;
    for (node, shown) in [(0, "hidden"), (1, busiest)] {
        browser.open(&format!("http://{}/", cluster.node(node).at(HTTP_PORT)))?;
        browser.expect("column('clients', 'Client')[0]", shown)?;
    }
    browser.screenshot("phone")?;
    browser.expect("document.documentElement.scrollWidth", 400)?;
    browser.click("nav [href='#services']")?;
    browser.expect("all('.graph').length > 0", true)?;
    browser.screenshot("phone-services")?;
    browser.expect(
        "all('.graph > *').every(it => it.getBoundingClientRect().right < innerWidth - 12)",
        true,
    )?;
    browser.click("nav [href='#events']")?;
    browser.expect("column('events', 'Event').length > 0", true)?;
    browser.screenshot("phone-events")?;
    browser.expect("document.documentElement.scrollWidth", 400)
}
