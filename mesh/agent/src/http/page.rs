//! The files of the status page. They are part of the program, and have no build step.

use axum::{Router, http::header::CONTENT_TYPE, response::Html, routing::get};

const SCRIPT: &str = "text/javascript; charset=utf-8";
const FILES: [(&str, &str, &str); 7] = [
    ("/page/style.css", "text/css", include_str!("page/style.css")),
    ("/page/main.js", SCRIPT, include_str!("page/main.js")),
    ("/page/widgets.js", SCRIPT, include_str!("page/widgets.js")),
    ("/page/overview.js", SCRIPT, include_str!("page/overview.js")),
    ("/page/lists.js", SCRIPT, include_str!("page/lists.js")),
    ("/page/events.js", SCRIPT, include_str!("page/events.js")),
    ("/page/map.js", SCRIPT, include_str!("page/map.js")),
];

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let index = Router::new().route("/", get(Html(include_str!("page/index.html"))));
    FILES.into_iter().fold(index, |router, (path, kind, text)| {
        router.route(path, get(([(CONTENT_TYPE, kind)], text)))
    })
}
