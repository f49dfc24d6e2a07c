// The page for a browser without a token.

import { Code, html, prose } from "../widgets.js";

export function Login({ error, logIn }) {
  function submit(event) {
    event.preventDefault();
    logIn({ token: event.target.elements.token.value });
  }

  return html`
    <main class="login">
      <form class="card" onSubmit=${submit}>
        <h1 class="brand"><img src="icon.svg" alt="" />Log in to Spline</h1>
        ${error && html`<p class="notice bad" role="alert">${prose(error.message)}</p>`}
        <p>Run this on a host of the cluster, and open the link that it prints:</p>
        <${Code} text="sudo spline console" />
        <label>
          <span>Or paste a token</span>
          <input name="token" type="password" placeholder="splt1-…" autocomplete="off" required />
        </label>
        <button class="primary" type="submit">Log in</button>
      </form>
    </main>`;
}
