import { post } from "../api.js";
import { code, hint, input } from "../components.js";
import { h, requestRender } from "../dom.js";
import { sentence } from "../format.js";

/** The message of the last failed attempt. */
let failure = null;

/** Returns the login form. `rejection` is the error that made it necessary. */
export function loginPage(rejection, onSuccess) {
  const onsubmit = async (event) => {
    event.preventDefault();
    try {
      await post("login", new FormData(event.target));
      failure = null;
      onSuccess();
    } catch (error) {
      failure = error.message;
      requestRender();
    }
  };
  const form = h(
    "form.card",
    { method: "post", onsubmit },
    h("h1.brand", h("img", { src: "assets/icon.svg", alt: "" }), "Log in to Flotilla"),
    input("User", { name: "user", autocomplete: "username", required: true, autofocus: true }),
    input("Password", { name: "password", type: "password", autocomplete: "current-password", required: true }),
    h("button.primary", "Log in"),
    h("p.error", { role: "alert" }, sentence(failure ?? (rejection.status === 401 ? "" : rejection.message))),
    hint("The user needs the role ", code("monitor"), " or ", code("admin"), "."),
  );
  return h("main.login", form);
}
