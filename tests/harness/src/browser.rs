//! Chromium, through ChromeDriver. Elements are named by XPath, and each step waits for its
//! element.

use crate::cluster::START_LIMIT;
use crate::network::Namespace;
use crate::{Process, http, ports, wait_until};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

/// The key of an element's id in WebDriver.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser with one window.
#[derive(Debug)]
pub struct Browser {
    _driver: Process,
    address: SocketAddr,
    /// Where `address` is.
    network: Namespace,
    /// The path of its session.
    session: String,
}

impl Browser {
    /// Starts it, with its log and profile in `dir`.
    ///
    /// # Errors
    /// If the Debian packages chromium and chromium-driver are missing.
    pub fn start(dir: &Path) -> anyhow::Result<Self> {
        // The driver listens only on loopback, also in a namespace.
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports::free(1)?[0].port()));
        let port = vec![format!("--port={}", address.port()).into()];
        let mut driver = Process::new("chromedriver", "chromedriver".into(), port, dir);
        driver.start().context("install chromium and chromium-driver")?;

        let network = Namespace::of_this_thread()?;
        let mut browser = Self { _driver: driver, address, network, session: String::new() };
        wait_until("ChromeDriver", START_LIMIT, || browser.ask("GET /status", None).map(Some))?;
        let flags = format!(
            "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run --disable-sync \
             --disable-background-networking --disable-component-update --no-proxy-server \
             --disable-dev-shm-usage --window-size=1360,960 --user-data-dir={}",
            dir.join(format!("chromium-{}", address.port())).display()
        );
        let wanted = json!({
            "goog:chromeOptions": { "args": Vec::from_iter(flags.split(' ')) },
            "goog:loggingPrefs": { "browser": "ALL" },
        });
        let made =
            browser.post("/session", json!({ "capabilities": { "alwaysMatch": wanted } }))?;
        browser.session = format!("/session/{}", made["sessionId"].as_str().context("an id")?);
        Ok(browser)
    }

    fn ask(&self, line: &str, body: Option<Value>) -> anyhow::Result<Value> {
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let answer = http::send(self.address, line, &[], &body)?;
        ensure!(answer.status == 200, "{line} {body}: {:.300}", answer.text);
        Ok(answer.json()["value"].take())
    }

    fn post(&self, path: &str, body: Value) -> anyhow::Result<Value> {
        self.ask(&format!("POST {}{path}", self.session), Some(body))
    }

    /// Keeps a picture of the page, if `SPLINE_SCREENSHOTS` names a directory.
    ///
    /// # Errors
    /// Those of the driver and of the file.
    pub fn keep_picture(&self, name: &str) -> anyhow::Result<()> {
        let Ok(dir) = std::env::var("SPLINE_SCREENSHOTS") else { return Ok(()) };
        let shot = self.devtools("Page.captureScreenshot", json!({}))?;
        let (text, picture) = (format!("{dir}/{name}.base64"), format!("{dir}/{name}.png"));
        std::fs::write(&text, shot["data"].as_str().context("a picture")?)?;
        let decode = ["-c", "base64 -d \"$0\" >\"$1\" && rm \"$0\"", &text, &picture];
        crate::Tool::new("sh").args(decode).run().map(drop)
    }

    /// Opens an address.
    ///
    /// # Errors
    /// Those of the driver.
    pub fn open(&self, url: &str) -> anyhow::Result<()> {
        self.post("/url", json!({ "url": url })).map(drop)
    }

    /// Runs the body of a function in the page.
    ///
    /// # Errors
    /// What it throws.
    pub fn run(&self, script: &str) -> anyhow::Result<Value> {
        self.post("/execute/sync", json!({ "script": script, "args": [] }))
    }

    /// Repeats `step` on an element until it succeeds.
    fn with(
        &self,
        xpath: &str,
        step: impl Fn(&str) -> anyhow::Result<Value>,
    ) -> anyhow::Result<()> {
        let done = wait_until(xpath, START_LIMIT, || {
            let found = self.post("/element", json!({ "using": "xpath", "value": xpath }))?;
            step(&format!("/element/{}", found[ELEMENT].as_str().context("an id")?)).map(Some)
        });
        done.map(drop).with_context(|| self.page())
    }

    fn page(&self) -> String {
        format!("{:?}\nlog: {:?}", self.run("return document.body.innerText"), self.take_log())
    }

    /// Waits until there is such an element.
    ///
    /// # Errors
    /// With the text of the page, if it does not come.
    pub fn see(&self, xpath: &str) -> anyhow::Result<()> {
        self.with(xpath, |_| Ok(Value::Null))
    }

    /// Waits until there is none.
    ///
    /// # Errors
    /// With the text of the page, if one stays.
    pub fn see_no(&self, xpath: &str) -> anyhow::Result<()> {
        self.see(&format!("/html[not({xpath})]"))
    }

    /// Clicks on an element.
    ///
    /// # Errors
    /// As [`see`](Self::see).
    pub fn click(&self, xpath: &str) -> anyhow::Result<()> {
        self.with(xpath, |element| self.post(&format!("{element}/click"), json!({})))
    }

    /// Sends keys to an element.
    ///
    /// # Errors
    /// As [`see`](Self::see).
    pub fn press(&self, xpath: &str, keys: &str) -> anyhow::Result<()> {
        self.with(xpath, |element| self.post(&format!("{element}/value"), json!({ "text": keys })))
    }

    /// Types a text in place of what a field has.
    ///
    /// # Errors
    /// As [`see`](Self::see).
    pub fn fill(&self, xpath: &str, text: &str) -> anyhow::Result<()> {
        // Control and A, all keys up, backspace.
        self.press(xpath, &format!("\u{E009}a\u{E000}\u{E003}{text}"))
    }

    /// Makes a call of the DevTools protocol.
    ///
    /// # Errors
    /// Those of the driver.
    pub fn devtools(&self, method: &str, parameters: Value) -> anyhow::Result<Value> {
        self.post("/goog/cdp/execute", json!({ "cmd": method, "params": parameters }))
    }

    /// The entries of the browser's log since the last call.
    ///
    /// # Errors
    /// Those of the driver.
    pub fn take_log(&self) -> anyhow::Result<Vec<String>> {
        let entries = self.post("/se/log", json!({ "type": "browser" }))?;
        Ok(entries
            .as_array()
            .context("a list")?
            .iter()
            .map(|it| it["message"].to_string())
            .collect())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium would outlive a driver that is killed.
        let end = || self.ask(&format!("DELETE {}", self.session), None);
        // Only root can enter a namespace, and others have never left theirs.
        let _ = self.network.within(end).or_else(|_| end());
    }
}
