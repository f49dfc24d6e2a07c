//! Completes `openapi.json` with what all routes share: errors, the token, and the parameter in the
//! path.

use crate::problem::{MEDIA_TYPE, Problem};
use serde_json::{Value, json};
use utoipa::OpenApi;
use utoipa::openapi::OpenApi as Description;

const ERRORS: [(&str, &str); 10] = [
    ("400", "A value is wrong"),
    ("401", "The token is missing, unknown, removed or has expired"),
    ("403", "The token lacks the right, or the request comes from another site's page"),
    ("404", "Something that the request names does not exist"),
    ("408", "The body has not come in time"),
    ("409", "Refused: `differs`, `in_use`, `no_space` or `refused`"),
    ("413", "The body has more than 64 KiB"),
    ("421", "The header `Host` is not a name of this server"),
    ("429", "Too many attempts with unknown tokens"),
    ("503", "Repeat it: `unavailable`, or `outcome_unknown` if a change may have been made"),
];

/// Each placeholder of a path, its meaning, and whether it is a number.
const TARGETS: [(&str, &str, bool); 13] = [
    ("volume", "The volume's name", false),
    ("snapshot", "`VOLUME@SNAPSHOT`", false),
    ("id", "The id that the volume has in the trash", true),
    ("backup", "The backup's id", false),
    ("store", "The store's name", false),
    ("task", "The task's id", true),
    ("pool", "The pool's name", false),
    ("prefix", "The beginning of the names of volumes", false),
    ("disks", "A chunkserver's id, a host, or `zone=NAME`", false),
    ("host", "The host's name", false),
    ("token", "The token's name", false),
    ("tenant", "The tenant's name", false),
    ("warning", "The id of a cause in the status, or a kind", false),
];

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Spline",
        description = "Volumes, snapshots, backups and disks of a Spline cluster. Objects are \
                       those of `spline --json`. `PUT`, `PATCH` and `DELETE` may be repeated.",
    ),
    components(schemas(Problem))
)]
struct Frame;

/// The description of routes that need no token, and of those that do.
pub(crate) fn of(open: &Description, guarded: &Description) -> String {
    let all = Frame::openapi().merge_from(open.clone()).merge_from(guarded.clone());
    let mut all = serde_json::to_value(all).expect("is JSON");

    let problem = json!({ MEDIA_TYPE: { "schema": { "$ref": "#/components/schemas/Problem" } } });
    for (status, meaning) in ERRORS {
        all["components"]["responses"][status] =
            json!({ "description": meaning, "content": problem });
    }
    all["components"]["securitySchemes"]["token"] = json!({ "type": "http", "scheme": "bearer" });

    for (path, methods) in all["paths"].as_object_mut().into_iter().flatten() {
        for operation in methods.as_object_mut().into_iter().flat_map(|it| it.values_mut()) {
            complete(path, operation);
            if guarded.paths.paths.contains_key(path) {
                operation["security"] = json!([{ "token": [] }]);
            }
        }
    }
    format!("{all:#}\n")
}

fn complete(path: &str, operation: &mut Value) {
    operation["tags"] = json!([path.split('/').nth(3)]);
    for (status, _) in ERRORS {
        operation["responses"][status] =
            json!({ "$ref": format!("#/components/responses/{status}") });
    }

    let target = TARGETS.iter().find(|(name, ..)| path.contains(&format!("{{{name}}}")));
    let Some((name, meaning, is_number)) = target else { return };
    let schema = match is_number {
        true => json!({ "type": "integer", "format": "int64", "minimum": 0 }),
        false => json!({ "type": "string", "minLength": 1 }),
    };
    let mut all = vec![json!({
        "name": name, "in": "path", "required": true, "description": meaning, "schema": schema,
    })];
    if matches!(*name, "volume" | "snapshot" | "prefix" | "warning") {
        let meaning = "The name, if the path has `-` in its place";
        all.push(
            json!({ "name": "name", "in": "query", "description": meaning, "schema": schema }),
        );
    }
    all.extend(operation["parameters"].as_array().into_iter().flatten().cloned());
    operation["parameters"] = all.into();
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    #[test]
    fn each_placeholder_of_a_path_is_described() {
        let all = crate::description_of_all_routes();
        let all: Value = serde_json::from_str(&all).expect("is JSON");
        for (path, methods) in all["paths"].as_object().expect("paths") {
            for operation in methods.as_object().expect("methods").values() {
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                let described = parameters.filter(|it| it["in"] == "path").count();
                assert_eq!(described, path.matches('{').count(), "{path}");
            }
        }
    }

    #[test]
    fn the_committed_description_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json");
        let current = crate::description_of_all_routes();
        if std::env::var_os("SPLINE_PIN").is_some() {
            std::fs::write(path, &current).expect("writes");
        }
        let committed = std::fs::read_to_string(path).expect("reads");
        assert!(committed == current, "api/openapi.json is out of date, run with SPLINE_PIN=1");
    }
}
