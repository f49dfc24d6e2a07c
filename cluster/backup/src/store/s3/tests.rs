//! What the answers of servers, and of what stands in front of them, are taken for.

mod settings;

use super::mock::{ETAG, Mock, error, keys, listing, object, receive, reply};
use super::*;
use crate::{Location, Metrics, Store};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

const DATA: Bytes = Bytes::from_static(b"abc");

/// The errors of put, remove, get, length, items and folders.
async fn errors(store: &S3) -> [Option<Error>; 6] {
    [
        store.put("k", DATA).await.err(),
        store.remove("k").await.err(),
        store.get("k").await.err(),
        store.length("k").await.err(),
        store.items("f/").await.err(),
        store.folders("f/").await.err(),
    ]
}

async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn only_no_such_key_means_missing() {
    let store = Mock::always(error(404, "NoSuchKey", "")).await.store();
    assert_eq!((store.get("k").await, store.length("k").await), (Ok(None), Ok(None)));
    assert_eq!(store.remove("k").await, Ok(()));
}

#[tokio::test]
async fn no_page_of_a_proxy_counts_as_an_answer() {
    let html = format!("{ETAG}Content-Type: text/html\r\n");
    for page in [
        reply(404, "", "404 page not found"),
        reply(404, "", ""),
        reply(404, "", "<html><Code>NoSuchKey</Code></html>"),
        reply(200, &html, "<html><title>Maintenance</title></html>"),
        reply(200, &html, "Back soon"),
        reply(200, ETAG, "\n<!DOCTYPE html><html></html>"),
        reply(200, "ETag: W/\"1\"\r\n", "{\"status\":\"maintenance\"}"),
        reply(200, "", "OK"),
        reply(200, "", ""),
        error(200, "InternalError", ""),
        reply(302, "Location: /login\r\n", ""),
        error(503, "SlowDown", "request quota exceeded"),
    ] {
        let mock = Mock::always(page.clone()).await;
        for (call, error) in errors(&mock.store()).await.into_iter().enumerate() {
            // HEAD does not show that body. It only follows a PUT or a DELETE, which do.
            let is_hidden = call == 3 && page.contains("DOCTYPE");
            let is_unavailable = matches!(error, Some(Error::Unavailable(_)));
            assert_eq!(is_unavailable, !is_hidden, "{call} {error:?} {page}");
        }
    }
}

#[tokio::test]
async fn a_body_that_may_be_cut_off_is_no_object() {
    let store = Mock::always(format!("HTTP/1.1 200 X\r\n{ETAG}\r\nab")).await.store();
    assert!(matches!(store.get("k").await, Err(Error::Unavailable(_))));
}

#[tokio::test]
async fn a_range_is_cut_out_if_the_server_ignores_it() {
    let part = "HTTP/1.1 206 X\r\nContent-Length: 1\r\n\r\nb".to_owned();
    let whole = format!("HTTP/1.1 200 X\r\n{ETAG}Content-Length: 3\r\n\r\nabc");
    for answer in [part, whole] {
        let store = Mock::always(answer).await.store();
        assert_eq!(store.get_range("k", 1..2).await, Ok(Some("b".into())));
    }
}

#[tokio::test]
async fn a_listing_that_may_be_incomplete_is_refused() {
    let one = object("p/f/1", "STANDARD");
    for page in [
        listing(&format!("<IsTruncated>true</IsTruncated><NextMarker>p/f/1</NextMarker>{one}")),
        listing("<IsTruncated>true</IsTruncated><NextContinuationToken/>"),
        listing(
            "<IsTruncated>true</IsTruncated><NextContinuationToken>same</NextContinuationToken>",
        ),
        listing(&format!("<MaxKeys>1</MaxKeys>{one}")),
        listing("<Prefix>p/other/</Prefix><IsTruncated>false</IsTruncated>"),
        listing(&object("p/other/1", "STANDARD")),
        reply(200, "", &format!("<ListBucketResult><IsTruncated>false</IsTruncated>{one}")),
        reply(200, "", "<Status><IsTruncated>false</IsTruncated></Status>"),
    ] {
        let result = Mock::always(page.clone()).await.store().items("f/").await;
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?} {page}");
    }
}

#[tokio::test]
async fn a_listing_follows_its_token_and_shows_classes() {
    let has_failed = AtomicBool::new(false);
    let mock = Mock::start(move |head| if !head.contains("continuation-token=a%2B%26b&") {
listing(&format!(
            "<Prefix>p/f/</Prefix><IsTruncated>true</IsTruncated><NextContinuationToken>a+&amp;b</\
             NextContinuationToken>{}{}",
            object("p/f/", "STANDARD"),
            object("p/f/1", "STANDARD")
        ))
} else if !has_failed.swap(true, Relaxed) {
error(500, "InternalError", "")
} else {
listing(&format!(
            "<IsTruncated>false</IsTruncated>{}<CommonPrefixes><Prefix>p/f/g/</Prefix></\
             CommonPrefixes>{}",
            object("p/f/2", "GLACIER"),
            object("p/f/3", "GLACIER_IR")
        ))
})
    .await;

    let items = mock.store().items("f/").await.unwrap();
    let seen: Vec<_> =
        items.iter().map(|item| (&*item.name, item.class.as_deref(), item.is_archived())).collect();
    assert_eq!(
        seen,
        [
            ("1", None, Some(false)),
            ("2", Some("GLACIER"), Some(true)),
            ("3", Some("GLACIER_IR"), Some(false))
        ]
    );
    assert_eq!(mock.store().folders("f/").await.unwrap(), ["g"]);
}

#[tokio::test]
async fn every_call_names_the_cause_of_a_refusal() {
    for (answer, words) in [
        (error(401, "Unauthorized", ""), "check the keys"),
        (reply(401, "", "Unauthorized"), "proxies"),
        (reply(403, "", "<html><title>Blocked by policy</title></html>"), "Blocked by policy"),
        (error(403, "SignatureDoesNotMatch", ""), "check the keys"),
        (error(403, "RequestTimeTooSkewed", ""), "clock"),
        (error(400, "InvalidToken", ""), "session_token"),
        (error(404, "NoSuchBucket", ""), "make the bucket"),
        (error(301, "PermanentRedirect", ""), "region"),
        (error(403, "SecondLevelDomainForbidden", ""), "virtual_hosted"),
        (error(400, "InvalidRequest", "Not so"), "Not so"),
        (reply(407, "", ""), "password"),
        (reply(413, "", ""), "client_max_body_size"),
    ] {
        for error in errors(&Mock::always(answer).await.store()).await {
            let Some(Error::Refused(text)) = error else { panic!("{words}: {error:?}") };
            assert!(text.contains(words) && text.contains("/bucket/p/"), "{text}");
        }
    }
}

#[tokio::test]
async fn full_read_only_and_archived_are_told_apart() {
    for answer in [
        error(403, "QuotaExceeded", ""),
        error(507, "XMinioStorageFull", ""),
        error(400, "XMinioAdminBucketQuotaExceeded", ""),
        error(403, "AccessDenied", "Cannot upload files, storage cap exceeded."),
        reply(507, "", ""),
    ] {
        let result = Mock::always(answer).await.store().put("k", DATA).await;
        assert!(matches!(result, Err(Error::Full(_))), "{result:?}");
    }

    let [put, remove, get, ..] =
        errors(&Mock::always(error(403, "AccessDenied", "")).await.store()).await;
    assert!(matches!(
        (put, remove, get),
        (Some(Error::ReadOnly(_)), Some(Error::ReadOnly(_)), Some(Error::Refused(_)))
    ));

    let result = Mock::always(error(403, "InvalidObjectState", "")).await.store().get("k").await;
    assert!(matches!(result, Err(Error::Archived(text)) if !text.contains("keys")));
}

#[tokio::test]
async fn a_checksum_is_sent_unless_the_server_refuses_it() {
    const SUM: &str = "x-amz-checksum-sha256: ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=";
    let has_lock = Arc::new(AtomicBool::new(false));
    let lock = has_lock.clone();
    let mock = Mock::start(move |head| match (lock.load(Relaxed), head.contains(SUM)) {
        (true, false) => {
            error(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required")
        }
        (false, true) => error(501, "NotImplemented", ""),
        _ => reply(200, ETAG, ""),
    })
    .await;

    let store = mock.store();
    for (lock, sums) in [(false, &[true, false, false][..]), (true, &[false, true, true])] {
        has_lock.store(lock, Relaxed);
        store.put("k", DATA).await.unwrap();
        store.put("k", DATA).await.unwrap();
        assert_eq!(mock.heard().iter().map(|head| head.contains(SUM)).collect::<Vec<_>>(), sums);
    }
}

#[tokio::test]
async fn a_bucket_with_versions_gets_a_warning() {
    for (header, warnings) in
        [("", 0), ("x-amz-version-id: null\r\n", 0), ("x-amz-version-id: 4_z27\r\n", 1)]
    {
        let store = Mock::always(reply(200, &format!("{ETAG}{header}"), "")).await.store();
        store.put("k", Bytes::new()).await.unwrap();
        assert_eq!(
            store.warnings().iter().filter(|text| text.contains("noncurrent")).count(),
            warnings
        );
    }
}

#[tokio::test]
async fn bytes_on_their_way_count_as_progress() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let location = Location::parse("s3://bucket", Some(&endpoint), None).unwrap();
    let store = Store::open(&location, Some(&keys()), &Metrics::default()).unwrap();

    let server = async {
        let mut peer = listener.accept().await.unwrap().0;
        receive(&mut peer).await;
        skip(Duration::from_secs(70)).await;
        peer.write_all(reply(200, ETAG, "").as_bytes()).await.unwrap();

        let mut peer = listener.accept().await.unwrap().0;
        receive(&mut peer).await;
        let answer = reply(200, ETAG, &"x".repeat(40_000));
        for part in answer.as_bytes().chunks(10_000) {
            skip(Duration::from_secs(40)).await;
            peer.write_all(part).await.unwrap();
            while store.silent_for() > Duration::from_secs(39) {
                tokio::task::yield_now().await;
            }
        }
        std::future::pending().await
    };
    let client = async {
        let tries = std::sync::atomic::AtomicU32::new(0);
        let once = || assert!(tries.fetch_add(1, Relaxed) < 2, "a request was cut off");
        store
            .repeat("put", || (once(), store.backend.put("k", vec![0; 2 << 20].into())).1)
            .await
            .unwrap();
        store.repeat("get", || (once(), store.backend.get("k")).1).await.unwrap()
    };

    let read = tokio::select! { read = client => read, read = server => read };
    assert_eq!(read.unwrap().len(), 40_000);
}
