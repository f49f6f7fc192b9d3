//! Runs Jobs to completion with a controller restart after every request (SYNC-1).

use serde_json::{Value, json};

use super::*;
use crate::job::pod::{has_finalizer, index_of, new_pod};
use crate::testing::{at, set_fields, time};

/// A cluster with one Job, whose pods end at once as `ends` says: by their number and index.
struct World {
    job: Job,
    pods: Vec<Arc<PodView>>,
    second: i64,
    made: usize,
    events: Vec<&'static str>,
    ends: fn(usize, Option<i32>) -> &'static str,
}

impl World {
    fn new(spec: Value, ends: fn(usize, Option<i32>) -> &'static str) -> Self {
        let mut full = json!({"parallelism": 1, "backoffLimit": 6,
            "template": {"spec": {"containers": [], "restartPolicy": "Never"}}});
        set_fields(&mut full, &spec);
        let metadata = json!({"name": "pi", "namespace": "default", "uid": "j"});
        let job = serde_json::from_value(json!({"metadata": metadata, "spec": full})).unwrap();
        Self { job, pods: Vec::new(), second: 100, made: 0, events: Vec::new(), ends }
    }

    fn change(&mut self, name: &str, change: impl Fn(&mut PodView)) {
        let found = self.pods.iter_mut().find(|pod| pod.metadata.name.as_deref() == Some(name));
        change(Arc::make_mut(found.unwrap()));
        // What is deleted goes with its last finalizer.
        self.pods.retain(|pod| pod.metadata.deletion_timestamp.is_none() || has_finalizer(pod));
    }

    fn delete(&mut self, pod: &PodView) {
        let now = kijabi_client::time::whole_seconds(at(self.second));
        self.change(pod.metadata.name.as_deref().unwrap(), |pod| {
            pod.metadata.deletion_timestamp = Some(now.clone());
            pod.status.get_or_insert_default().phase = Some("Failed".to_owned());
        });
    }

    fn release(&mut self, pod: &PodView) {
        self.change(pod.metadata.name.as_deref().unwrap(), |pod| pod.metadata.finalizers = None);
    }

    fn create(&mut self, indexed: Option<IndexedPod>) {
        let mut pod = crate::testing::view(&new_pod(&self.job, indexed));
        self.made += 1;
        pod.metadata.name = Some(format!("pod-{}", self.made));
        pod.metadata.uid = pod.metadata.name.clone();
        let phase = (self.ends)(self.made, index_of(&pod));
        let ended = json!({"terminated": {"exitCode": 1, "finishedAt": time(self.second)}});
        let container = json!({"name": "c", "image": "", "imageID": "", "ready": false,
            "restartCount": 0, "state": if phase == "Running" { json!({}) } else { ended }});
        let status = json!({"phase": phase, "containerStatuses": [container]});
        pod.status = serde_json::from_value(status).unwrap();
        self.pods.push(Arc::new(pod));
    }

    /// One sync that ends after its first request. Whether there was one.
    fn ctx(&mut self) -> bool {
        let steps = plan(&self.job, &self.pods, &mut Backoff::default(), true, at(self.second));
        if self.job.status.as_ref() != Some(&steps.status) {
            self.events.extend(steps.events.iter().map(|event| event.1));
            self.job.status = Some(steps.status);
            return true;
        }
        if let Some(pod) = steps.release.first() {
            self.release(pod);
            return true;
        }
        match steps.action {
            Action::Create(next_indexes) => self.create(next_indexes[0]),
            Action::Remove(pods) => {
                self.release(&pods[0]);
                self.delete(&pods[0]);
            }
            Action::End(pods) => self.delete(&pods[0]),
            Action::Nothing => {
                let Some(wait) = steps.requeue_after else { return false };
                self.second += wait.as_secs() as i64 + 1;
            }
        }
        true
    }

    /// Runs until the Job is over or nothing is left to do.
    fn run(mut self) -> Self {
        for _ in 0..400 {
            if condition::finished_condition(&self.job).is_some() || !self.ctx() {
                return self;
            }
        }
        panic!("does not end: {:?}", self.job.status);
    }

    fn status(&self) -> JobStatus {
        self.job.status.clone().unwrap()
    }

    /// `Type:Reason` of the conditions that hold.
    fn conditions(&self) -> Vec<String> {
        let status = self.status();
        let held = status.conditions.iter().flatten().filter(|one| one.status == "True");
        held.map(|one| format!("{}:{}", one.type_, one.reason.clone().unwrap_or_default()))
            .collect()
    }
}

#[test]
fn each_success_counts_once() {
    for completions in [1, 5] {
        let spec = json!({"completions": completions, "parallelism": 2});
        let world = World::new(spec, |_, _| "Succeeded").run();
        let status = world.status();
        assert_eq!((status.succeeded, status.failed), (Some(completions), None));
        assert!(status.completion_time.is_some() && status.start_time.is_some());
        assert_eq!(world.made, completions as usize);
        let both = ["SuccessCriteriaMet:CompletionsReached", "Complete:CompletionsReached"];
        assert_eq!(world.conditions(), both);
        assert_eq!(world.events, ["Completed"]);
        assert!(world.pods.iter().all(|pod| !has_finalizer(pod)), "finished pods stay, released");
    }
}

#[test]
fn failures_beyond_the_limit_end_the_job_and_what_still_runs() {
    let spec = json!({"completions": 3, "parallelism": 2, "backoffLimit": 1});
    let world = World::new(spec, |made, _| if made == 1 { "Running" } else { "Failed" }).run();
    let status = world.status();
    assert_eq!((status.succeeded, status.failed, status.active), (None, Some(3), None));
    let both = ["FailureTarget:BackoffLimitExceeded", "Failed:BackoffLimitExceeded"];
    assert_eq!(world.conditions(), both);
    assert!(world.second > 100, "there was a wait between the failures");
}

#[test]
fn an_indexed_job_fills_its_indexes_and_gives_up_on_one_at_a_time() {
    let spec = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed",
        "backoffLimit": i32::MAX, "backoffLimitPerIndex": 1});
    let ends = |_, index| if index == Some(1) { "Failed" } else { "Succeeded" };
    let world = World::new(spec, ends).run();
    let status = world.status();
    assert_eq!(status.completed_indexes.as_deref(), Some("0,2"));
    assert_eq!(status.failed_indexes.as_deref(), Some("1"));
    assert_eq!((status.succeeded, status.failed, world.made), (Some(2), Some(2), 4));
    assert_eq!(world.conditions(), ["FailureTarget:FailedIndexes", "Failed:FailedIndexes"]);
}

#[test]
fn a_success_policy_ends_a_job_before_all_is_done() {
    let spec = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "1-2", "succeededCount": 1}]}});
    let ends = |_, index| if index == Some(2) { "Succeeded" } else { "Running" };
    let world = World::new(spec, ends).run();
    assert_eq!(world.conditions(), ["SuccessCriteriaMet:SuccessPolicy", "Complete:SuccessPolicy"]);
    assert_eq!(world.status().completed_indexes.as_deref(), Some("2"));
}

#[test]
fn a_deadline_and_a_failure_policy_end_a_job() {
    let world =
        World::new(json!({"completions": 1, "activeDeadlineSeconds": 30}), |_, _| "Running");
    let world = world.run();
    assert_eq!(world.conditions(), ["FailureTarget:DeadlineExceeded", "Failed:DeadlineExceeded"]);
    assert_eq!(world.events, ["DeadlineExceeded"]);
    let rule = json!({"action": "FailJob", "onExitCodes": {"operator": "In", "values": [1]}});
    let spec = json!({"completions": 9, "podFailurePolicy": {"rules": [rule]}});
    let world = World::new(spec, |_, _| "Failed").run();
    assert_eq!(world.made, 1);
    assert_eq!(world.conditions()[1], "Failed:PodFailurePolicy");
}

#[test]
fn a_suspended_job_has_no_pods_and_none_of_them_failed() {
    let mut world = World::new(json!({"completions": 2, "parallelism": 2}), |_, _| "Running").run();
    assert_eq!(world.pods.len(), 2);
    world.job.spec.as_mut().unwrap().suspend = Some(true);
    let mut world = world.run();
    assert_eq!(
        (world.pods.len(), world.conditions()),
        (0, vec!["Suspended:JobSuspended".to_owned()])
    );
    world.job.spec.as_mut().unwrap().suspend = Some(false);
    world.ends = |_, _| "Succeeded";
    let world = world.run();
    assert_eq!((world.status().succeeded, world.status().failed), (Some(2), None));
    assert_eq!(world.events, ["Suspended", "Resumed", "Completed"]);
}

#[test]
fn the_deadline_begins_anew_when_a_job_is_resumed() {
    let spec = json!({"activeDeadlineSeconds": 60});
    let mut world = World::new(spec, |_, _| "Running");
    for suspend in [false, true] {
        world.job.spec.as_mut().unwrap().suspend = Some(suspend);
        for _ in 0..4 {
            world.ctx();
        }
        assert_eq!(world.status().start_time.is_none(), suspend);
    }
    world.job.spec.as_mut().unwrap().suspend = Some(false);
    let steps = plan(&world.job, &[], &mut Backoff::default(), true, crate::testing::at(1_000_000));
    assert_eq!(steps.status.conditions.unwrap().len(), 1, "it is not over");
    assert!(matches!(steps.action, Action::Create(_)));
}

#[test]
fn without_completions_one_success_is_enough() {
    let spec = json!({"parallelism": 3});
    let world = World::new(spec, |made, _| if made < 3 { "Failed" } else { "Succeeded" }).run();
    assert_eq!(world.status().succeeded, Some(1));
    assert_eq!(world.conditions().len(), 2);
}

#[test]
fn a_huge_job_is_done_in_parts() {
    let spec = json!({"completions": 100_000, "parallelism": 100_000, "completionMode": "Indexed"});
    let mut world = World::new(spec, |_, _| "Succeeded");
    let steps = plan(&world.job, &[], &mut Backoff::default(), true, at(100));
    let Action::Create(next_indexes) = steps.action else { panic!("{:?}", steps.action) };
    assert_eq!(next_indexes.len(), limits::BURST_REPLICAS);
    for indexed in next_indexes
        .into_iter()
        .chain((500..700).map(|index| Some(IndexedPod { index, failures: None })))
    {
        world.create(indexed);
    }
    let steps = plan(&world.job, &world.pods, &mut Backoff::default(), true, at(100));
    assert_eq!(steps.release.len(), limits::UNCOUNTED_PODS_MAX);
}

#[test]
fn deleted_pods_delay_their_replacement_but_suspended_ones_do_not() {
    let (mut world, mut backoff) = (World::new(json!({}), |_, _| "Running"), Backoff::default());
    for (is_released_first, wait) in [(true, None), (false, Some(10)), (false, Some(20))] {
        world.create(None);
        world.delete(&world.pods[0].clone());
        if is_released_first {
            Arc::make_mut(&mut world.pods[0]).metadata.finalizers = None;
        }
        for pods in [std::mem::take(&mut world.pods), Vec::new()] {
            let steps = plan(&world.job, &pods, &mut backoff, true, at(world.second));
            assert_eq!(steps.requeue_after, wait.map(Duration::from_secs));
        }
    }
}

#[test]
fn a_pod_that_a_deadline_ends_has_failed_even_if_it_exits_with_zero() {
    let mut world = World::new(json!({"activeDeadlineSeconds": 30}), |_, _| "Running");
    while world.ctx() && world.conditions().is_empty() {}
    world.change("pod-1", |pod| pod.status.as_mut().unwrap().phase = Some("Succeeded".into()));
    let status = world.run().status();
    assert_eq!((status.succeeded, status.failed), (None, Some(1)));
}
