//! Drives a headless Chromium in a test host by the W3C's `WebDriver` protocol.

use std::{env, fs, path::Path};

use anyhow::{Context, Result, ensure};
use portolan_e2e::PATIENCE;
use portolan_testbed::{Namespace, Process, Protocol, wait_until};
use serde_json::{Value, json};

const DRIVER_PORT: u16 = 9515;

/// A window of 1440 by 900 pixels.
pub(crate) struct Browser<'a> {
    host: &'a Namespace,
    session: String,
    _driver: Process,
}

impl<'a> Browser<'a> {
    pub(crate) fn start(host: &'a Namespace) -> Result<Self> {
        let driver = host.spawn(
            host.command("chromedriver")
                .arg(format!("--port={DRIVER_PORT}"))
                .env("TMPDIR", host.dir()),
        )?;
        host.wait_listening(Protocol::Tcp, DRIVER_PORT)?;
        let mut browser = Self {
            host,
            session: format!("http://127.0.0.1:{DRIVER_PORT}/session"),
            _driver: driver,
        };
        // Test hosts need root, and Chromium refuses its sandbox then.
        let args = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--hide-scrollbars",
            "--no-proxy-server",
            "--disable-dev-shm-usage",
            "--disable-component-update",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE 10.*",
        ];
        let wanted = json!({"goog:chromeOptions": {"args": args}, "goog:loggingPrefs": {"browser": "SEVERE"}});
        let created = browser.post("", &json!({"capabilities": {"alwaysMatch": wanted}}))?;
        browser.session =
            format!("{}/{}", browser.session, created["sessionId"].as_str().context("no session")?);
        browser.resize(1440, 900)?;
        Ok(browser)
    }

    pub(crate) fn resize(&self, width: u32, height: u32) -> Result<()> {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", &size).map(drop)
    }

    pub(crate) fn open(&self, url: &str) -> Result<()> {
        self.post("/url", &json!({"url": url})).map(drop)
    }

    /// Clicks with the mouse. A refresh may replace the element meanwhile, so a failed click is repeated.
    pub(crate) fn click(&self, selector: &str) -> Result<()> {
        wait_until(PATIENCE, format!("a click on {selector}"), || {
            let found =
                self.post("/element", &json!({"using": "css selector", "value": selector}))?;
            let id = found
                .as_object()
                .and_then(|it| it.values().next()?.as_str())
                .context("no element")?;
            self.post(&format!("/element/{id}/click"), &json!({})).map(|_| Some(()))
        })
    }

    /// Waits until an expression has a value. It may use the functions of `checks.js`.
    pub(crate) fn expect(&self, expression: &str, expected: impl Into<Value>) -> Result<()> {
        let script = format!("{}\nreturn {expression};", include_str!("checks.js"));
        let expected = expected.into();
        wait_until(PATIENCE * 2, format!("{expression} is {expected}"), || {
            let value = self.post("/execute/sync", &json!({"script": script, "args": []}))?;
            ensure!(value == expected, "it is {value}");
            Ok(Some(()))
        })
    }

    /// Fails if a script has thrown, or if a request has failed or was blocked.
    pub(crate) fn expect_no_errors(&self) -> Result<()> {
        let log = self.post("/se/log", &json!({"type": "browser"}))?;
        ensure!(log == json!([]), "{log:#}");
        Ok(())
    }

    /// Writes `NAME.png` into the directory `PORTOLAN_SCREENSHOTS`, if that variable is set.
    pub(crate) fn screenshot(&self, name: &str) -> Result<()> {
        let Some(dir) = env::var_os("PORTOLAN_SCREENSHOTS") else { return Ok(()) };
        let (picture, encoded) =
            (self.devtools("Page.captureScreenshot", &json!({}))?, self.host.dir().join("picture"));
        fs::write(&encoded, picture["data"].as_str().context("no picture")?)?;
        fs::create_dir_all(&dir)?;
        let file = fs::File::create(Path::new(&dir).join(format!("{name}.png")))?;
        ensure!(
            self.host.command("base64").arg("-d").arg(encoded).stdout(file).status()?.success()
        );
        Ok(())
    }

    fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        self.post("/goog/cdp/execute", &json!({"cmd": command, "params": parameters}))
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        let url = format!("{}{path}", self.session);
        let output =
            self.host.run(["curl", "-sS", "--noproxy", "*", "-d", &body.to_string(), &url])?;
        let value = serde_json::from_str::<Value>(&output.stdout)?["value"].take();
        ensure!(value.get("error").is_none(), "{path}: {}", value["message"]);
        Ok(value)
    }
}
