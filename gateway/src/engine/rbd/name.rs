//! Names of RBD images as volumes: `rbd:pool/image`, and in full
//! `rbd:CLUSTER:pool/namespace/image@snapshot`.

use spline_rbd::ImageName;

/// The pool of a name without one, as for Ceph's own tools.
const DEFAULT_POOL: &str = "rbd";

/// Splits what follows `rbd:` into the cluster's name, which may be empty, and the image.
///
/// # Errors
/// What is wrong with it.
pub(super) fn parse(text: &str) -> Result<(String, ImageName), String> {
    let wrong = || {
        format!(
            "not the name of an RBD image: value={text:?}; write rbd:pool/image, \
             rbd:pool/namespace/image or rbd:pool/image@snapshot"
        )
    };

    let (cluster, rest) = match text.split_once(':') {
        // A colon after the pool belongs to the image.
        Some((cluster, rest)) if !cluster.contains(['/', '@']) => (cluster, rest),
        _ => ("", text),
    };
    let (path, snapshot) = match rest.split_once('@') {
        Some((path, snapshot)) => (path, Some(snapshot.to_owned())),
        None => (rest, None),
    };

    let parts: Vec<&str> = path.split('/').collect();
    let (pool, namespace, image) = match parts.as_slice() {
        [image] => (DEFAULT_POOL, "", *image),
        [pool, image] => (*pool, "", *image),
        [pool, namespace, image] => (*pool, *namespace, *image),
        _ => return Err(wrong()),
    };

    if pool.is_empty()
        || image.is_empty()
        || snapshot.as_ref().is_some_and(|name| name.contains(['@', '/']))
    {
        return Err(wrong());
    }

    let (pool, namespace, image) = (pool.to_owned(), namespace.to_owned(), image.to_owned());
    Ok((cluster.to_owned(), ImageName { pool, namespace, image, snapshot }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_the_rbd_tools() {
        let cases = [
            ("web1", ("", "rbd", "", "web1", None)),
            ("vms/web1", ("", "vms", "", "web1", None)),
            ("vms/berlin/web1@monday", ("", "vms", "berlin", "web1", Some("monday"))),
            ("backup:vms/web1", ("backup", "vms", "", "web1", None)),
            ("vms/web:1", ("", "vms", "", "web:1", None)),
        ];
        for (text, (cluster, pool, namespace, image, snapshot)) in cases {
            let (named, found) = parse(text).expect(text);
            let found = (found.pool, found.namespace, found.image, found.snapshot);
            let expected =
                (pool.into(), namespace.into(), image.into(), snapshot.map(str::to_owned));
            assert_eq!((named.as_str(), found), (cluster, expected), "{text}");
        }
        for bad in ["", "backup:", "a/b/c/d", "vms/web1@a@b", "vms/web1@a/b"] {
            let error = parse(bad).expect_err(bad);
            assert!(error.contains("rbd:pool/image"), "{error}");
        }
    }
}
