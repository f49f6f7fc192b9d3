//! The agent's limits and intervals. Users rely on those marked as Kubernetes' or the kubelet's.

use std::time::Duration;

/// Pods a node takes (the kubelet's `maxPods`).
pub(crate) const PODS_MAX: u32 = 110;
/// How often the runtime is listed for changes (the kubelet's PLEG period).
pub(crate) const RELIST_EVERY: Duration = Duration::from_secs(1);
/// The period of a pod's sync without changes (the kubelet's `syncFrequency`).
pub(crate) const RESYNC_EVERY: Duration = Duration::from_secs(60);
/// First wait before a crashed container is started again (the kubelet's).
pub(crate) const BACKOFF_FIRST: Duration = Duration::from_secs(10);
/// Longest wait before a crashed container is started again (the kubelet's).
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// A container that ran this long starts over at [`BACKOFF_FIRST`] (the kubelet's).
pub(crate) const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(600);
/// How often the node's status is computed (the kubelet's `nodeStatusUpdateFrequency`).
pub(crate) const NODE_STATUS_EVERY: Duration = Duration::from_secs(10);
/// How often it is reported although it did not change (the kubelet's).
pub(crate) const NODE_REPORT_EVERY: Duration = Duration::from_secs(300);
/// Lifetime of the node's Lease (the kubelet's); renewed every quarter of it.
pub(crate) const LEASE_SECONDS: i32 = 40;
/// Events waiting to be sent; more are dropped, as the kubelet drops them.
pub(crate) const EVENT_QUEUE_MAX: usize = 1_000;
/// Image pulls at one time on a node.
pub(crate) const PULLS_MAX: usize = 4;
/// Log rotation: largest size of the current file (the kubelet's `containerLogMaxSize`).
pub(crate) const LOG_BYTES_MAX: u64 = 10 << 20;
/// Log rotation: files kept (the kubelet's `containerLogMaxFiles`).
pub(crate) const LOG_FILES_MAX: usize = 5;
/// Termination message: bytes kept (Kubernetes').
pub(crate) const TERMINATION_MESSAGE_BYTES: usize = 4_096;
/// Termination messages of all containers of a pod, in equal shares (Kubernetes').
pub(crate) const TERMINATION_MESSAGES_BYTES: usize = 12 * 1024;
/// Termination message taken from the log: bytes and lines kept (Kubernetes').
pub(crate) const TERMINATION_LOG_BYTES: usize = 2_048;
/// See [`TERMINATION_LOG_BYTES`].
pub(crate) const TERMINATION_LOG_LINES: usize = 80;
/// Longest line of a log file that is read in one piece (containerd writes 16 KiB pieces).
pub(crate) const LOG_LINE_BYTES_MAX: usize = 64 * 1024;
/// Bytes of a probe's HTTP answer that are read (the kubelet's).
pub(crate) const PROBE_BODY_BYTES: usize = 10 * 1024;
/// Time for the first answer about a configMap or secret that a pod mounts.
pub(crate) const OBJECT_SYNC_MAX: Duration = Duration::from_secs(3);
/// Payload of one configMap, secret or projected volume (Kubernetes' object limit).
pub(crate) const VOLUME_PAYLOAD_BYTES: usize = 3 << 20;
/// Space that all such volumes of one pod take.
pub(crate) const POD_PAYLOAD_BYTES: usize = 128 << 20;
/// ConfigMaps, and Secrets, that are watched for one pod; the others are read once a minute.
pub(crate) const POD_WATCHES_MAX: usize = 32;
/// The same for all pods of a node.
pub(crate) const NODE_WATCHES_MAX: usize = 400;
/// Certificates of one pod, each of which takes a key and a request.
pub(crate) const POD_CERTIFICATES_MAX: usize = 64;
/// A container's environment, or its command line. Linux starts no program with more than 6 MiB.
pub(crate) const ENV_BYTES_MAX: usize = 8 << 20;
/// The ConfigMaps, Secrets and files that one container's environment refers to.
pub(crate) const ENV_SOURCES_BYTES_MAX: usize = 32 << 20;
/// Redirects that an HTTP probe follows (the kubelet's).
pub(crate) const PROBE_REDIRECTS_MAX: usize = 10;
/// Size of a file that environment variables are read from.
pub(crate) const ENV_FILE_BYTES_MAX: u64 = 1 << 20;
/// Size of a static pod's manifest.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 1 << 20;
/// Resources that device plugins may register.
pub(crate) const DEVICE_PLUGINS_MAX: usize = 100;
/// Time for one call to or from a device plugin.
pub(crate) const DEVICE_CALL_MAX: Duration = Duration::from_secs(30);
/// Token and access reviews that the node server has in flight.
pub(crate) const REVIEWS_MAX: usize = 8;
/// Review results that it caches.
pub(crate) const REVIEWS_CACHED_MAX: usize = 1_024;
/// Time for one review, including the wait for a free slot.
pub(crate) const REVIEW_MAX: Duration = Duration::from_secs(10);
/// Connections of authorized clients that the node server holds at one time.
pub(crate) const SERVER_CONNECTIONS_MAX: usize = 2_048;
/// Its connections that have not made an authorized request yet.
pub(crate) const SERVER_ANONYMOUS_MAX: usize = 512;
/// Logs, commands and forwarded ports that it serves at one time.
pub(crate) const SERVER_STREAMS_MAX: usize = 512;
/// Time for a client of the node server to finish its TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// Time for a client of the node server to send a request's headers.
pub(crate) const HEADER_MAX: Duration = Duration::from_secs(30);
/// CSI drivers of a node.
pub(crate) const CSI_DRIVERS_MAX: usize = 100;
/// Time for one call to a CSI driver (the kubelet's).
pub(crate) const CSI_CALL_MAX: Duration = Duration::from_secs(120);
/// Time for a volume to be attached to the node (the kubelet's).
pub(crate) const ATTACH_MAX: Duration = Duration::from_secs(10);
/// Time for mounting an NFS export.
pub(crate) const NFS_MOUNT_MAX: Duration = Duration::from_secs(120);
/// The directory depth to which `fsGroup` is applied.
pub(crate) const VOLUME_DEPTH_MAX: usize = 512;
/// Files of one volume that are counted to find out how much it holds; the others are not.
pub(crate) const DISK_ENTRIES_MAX: u64 = 2_000_000;
/// Smallest disk image of a `local-path` volume; its journal alone takes 4 MiB.
pub(crate) const DISK_IMAGE_BYTES_MIN: u64 = 16 << 20;
/// Largest margin above the eviction threshold that disk images leave free.
pub(crate) const DISK_MARGIN_BYTES_MAX: u64 = 5 << 30;
/// Components of a subPath.
pub(crate) const SUB_PATH_PARTS_MAX: usize = 64;
/// Time for containerd to answer on its socket after a start.
pub(crate) const CONTAINERD_START_MAX: Duration = Duration::from_secs(30);
/// Time for one call to the runtime that does not wait for a container.
pub(crate) const RUNTIME_CALL_MAX: Duration = Duration::from_secs(120);
/// Time that an image pull may go without progress, and time for importing an archive at the start.
pub(crate) const PULL_MAX: Duration = Duration::from_secs(900);
/// Bytes that are passed on of the runtime's error response to a streaming request.
pub(crate) const STREAM_REFUSAL_BYTES_MAX: usize = 64 * 1024;
/// How often a trash that has volumes is compared with the API server's list.
pub(crate) const TRASH_SYNC_PERIOD: Duration = Duration::from_secs(10);
