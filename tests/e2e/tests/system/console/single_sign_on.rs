//! Logins by OpenID Connect, at npm's `oidc-provider`. The provider is another site than the
//! console.

mod soak {
    use super::super::Console;
    use anyhow::{Context, ensure};
    use serde_json::json;
    use spline_harness::cluster::START_LIMIT;
    use spline_harness::{Cluster, Process, Shape, ports, wait_until};

    const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/console/provider.mjs");

    fn log_in(console: &Console, person: &str) -> anyhow::Result<()> {
        console.browser.devtools("Network.clearBrowserCookies", json!({}))?;
        console.browser.open(&console.api.url())?;
        console.browser.click("//button[.='Log in with single sign-on']")?;
        console.browser.click(&format!("//a[.='{person}']"))
    }

    #[test]
    fn groups_decide_the_role_and_wrong_tokens_are_refused() -> anyhow::Result<()> {
        let console = Console::open(Cluster::start_as(&Shape::one_disk())?.upgraded()?)?;
        let packages = std::env::var("SPLINE_OIDC_DIR").context("run this by make nightly")?;
        let (port, dir) = (ports::free(1)?[0].port().to_string(), console.cluster.dir());
        let url = format!("{}/", console.api.url().trim_end_matches('/'));
        let arguments = [SCRIPT, &packages, &port, &url].map(Into::into).into();
        let mut provider = Process::new("provider", "node".into(), arguments, dir);
        provider.start()?;

        std::fs::write(dir.join("secret"), "s3cret\n")?;
        let set = format!(
            "sso set http://localhost:{port} --client-id spline --secret-file {}/secret \
             --console-url {url} --admin storage --viewer staff",
            dir.display()
        );
        wait_until("the provider", START_LIMIT, || console.spline(&set).map(Some))
            .with_context(|| provider.log_tail())?;

        for (person, refusal) in [
            ("guest", "none of your groups has a role"),
            ("stranger", "another audience"),
            ("late", "has expired"),
        ] {
            log_in(&console, person)?;
            console.reads(refusal)?;
        }
        console.look("single-sign-on")?;
        ensure!(!console.spline("token ls")?.to_string().contains("example.com"));

        for (person, role) in [("vic", "viewer"), ("ada", "admin")] {
            log_in(&console, person)?;
            let who = format!("//*[@class='who'][contains(., '{person}@example.com')]");
            console.browser.see(&format!("{who}//small[.='{role}']"))?;
            ensure!(console.browser.run("return location.search")? == "", "the code is gone");
        }
        let shown = format!("{} {}", console.spline("audit")?, console.spline("sso show")?);
        ensure!(shown.contains("ada@example.com") && !shown.contains("s3cret"), "{shown}");

        console.spline("sso rm")?;
        console.reads("the login has ended")?;
        console.browser.see_no("//button[.='Log in with single sign-on']")
    }
}
