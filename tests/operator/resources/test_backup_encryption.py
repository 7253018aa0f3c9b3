"""Which pods get the keys of encrypted backups, and what stays as it is without them."""

import json

import pytest

from raftkv_operator.model.objects import annotations_of
from raftkv_operator.resources import Targets, backup_job, desired_objects
from tests.operator.examples import cluster, recorded

BACKUP = {"to": "s3://backups", "secretName": "store", "continuous": True}
RESTORE = {"from": "s3://backups/default/demo", "secretName": "store"}
KEYS = {"encryptionSecretName": "backup-keys"}


def built(**spec):
    """Return the workloads by kind, and all other objects by kind and name."""
    desired = cluster(status=recorded(), **spec)
    targets = Targets(replicas=3, operator_namespace=None, has_pod_monitors=False)
    objects = desired_objects(desired, targets)
    restore, record = desired.spec.restore, desired.status.bootstrap
    objects.append(backup_job.build_restore(desired, restore, record, assigns_users=False))
    return {
        each["kind"] if each["kind"] in PODS else (each["kind"], each["metadata"]["name"]): each
        for each in objects
    }


PODS = {
    "CronJob": lambda item: item["spec"]["jobTemplate"]["spec"]["template"]["spec"],
    "Deployment": lambda item: item["spec"]["template"]["spec"],
    "Job": lambda item: item["spec"]["template"]["spec"],
}


def volume_at(pod, path):
    (container,) = pod["containers"]
    (mount,) = (each for each in container["volumeMounts"] if each["mountPath"] == path)
    (volume,) = (each for each in pod["volumes"] if each["name"] == mount["name"])
    return mount, volume


def variables(pod):
    return {each["name"]: each["value"] for each in pod["containers"][0]["env"]}


@pytest.mark.parametrize("kind", PODS)
def test_pod_gets_the_keys_as_a_file_that_follows_the_secret(kind):
    pod = PODS[kind](built(backup=BACKUP | KEYS, restore=RESTORE | KEYS)[kind])
    path = variables(pod)["RAFTKV_ENCRYPTION_KEYS"]
    assert f"--encryption-keys={path}" in pod["containers"][0]["args"]
    folder, _, name = path.rpartition("/")
    mount, volume = volume_at(pod, folder)
    assert mount["readOnly"]
    assert "subPath" not in mount
    assert volume["secret"]["secretName"] == "backup-keys"
    assert volume["secret"]["items"] == [{"key": "keys", "path": name}]
    assert "optional" not in volume["secret"]


@pytest.mark.parametrize(
    ("spec", "changed"),
    [
        ({"backup": BACKUP | KEYS, "restore": RESTORE}, {"CronJob", "Deployment"}),
        ({"backup": BACKUP, "restore": RESTORE | KEYS}, {"Job"}),
    ],
)
def test_keys_change_only_the_pods_that_use_them(spec, changed):
    plain, encrypted = built(backup=BACKUP, restore=RESTORE), built(**spec)
    assert {key for key in plain | encrypted if plain[key] != encrypted[key]} == changed
    assert {key for key, item in encrypted.items() if "backup-keys" in json.dumps(item)} == changed


def test_restore_has_space_to_decrypt_a_backup():
    storage = {"size": "20Gi", "storageClassName": "fast"}
    pod = PODS["Job"](built(restore=RESTORE | KEYS, storage=storage)["Job"])
    _, volume = volume_at(pod, variables(pod)["TMPDIR"])
    claim = volume["ephemeral"]["volumeClaimTemplate"]["spec"]
    assert claim["resources"]["requests"]["storage"] == "20Gi"
    assert claim["storageClassName"] == "fast"


def test_archiver_must_stay_ready_before_it_replaces_the_previous_one():
    archiver = built(backup=BACKUP | KEYS, restore=RESTORE)["Deployment"]
    assert archiver["spec"]["minReadySeconds"] == 10


def test_hashes_of_jobs_are_those_of_the_latest_release():
    """With another value, upgrading the operator would replace a running restore."""
    objects = built(backup=BACKUP, restore=RESTORE)
    templates = (objects["CronJob"]["spec"]["jobTemplate"], objects["Job"])
    hashes = [annotations_of(each)["raftkv.io/template-hash"] for each in templates]
    assert hashes == ["5e3199bf4ed40647", "fcbd6c456be46fa4"]
