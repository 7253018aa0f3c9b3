# Recorded by the scenario `pod-statuses`: see tests/e2e/scenarios/kubelets.py.
crash-loop:
- Ready=False, ContainersNotReady, container running and unready
- Ready=False, ContainersNotReady, container terminated and unready
- Ready=False, ContainersNotReady, container running and unready
- Ready=False, ContainersNotReady, container terminated and unready
- Ready=False, ContainersNotReady, container waiting and unready
- Ready=False, ContainersNotReady, container running and unready
- Ready=False, ContainersNotReady, container terminated and unready
missing-image:
- Ready=False, ContainersNotReady, container waiting and unready
- Ready=False, ContainersNotReady, container running and unready
power-cut:
- Ready=False, ContainersNotReady, container waiting and unready
- Ready=True, container running and ready
- Ready=False, container running and ready, looks lost
- Ready=False, container running and ready, DeletionByTaintManager, looks lost
- Ready=False, container running and ready, DeletionByTaintManager, overdue, looks lost
scheduled-after-the-cut:
- Ready=None
- Ready=None, DeletionByTaintManager
- Ready=None, DeletionByTaintManager, overdue
- Ready=None, DeletionByTaintManager, overdue, looks lost
slow-deletion:
- Ready=None
- Ready=False, ContainersNotReady, container waiting and unready
- Ready=False, ContainersNotReady, container running and unready
- Ready=False, ContainersNotReady, container running and unready, overdue
- Ready=False, PodFailed, container terminated and unready, overdue
unready-before-the-cut:
- Ready=None
- Ready=False, ContainersNotReady, container waiting and unready
- Ready=False, ContainersNotReady, container running and unready
- Ready=False, ContainersNotReady, container running and unready, DeletionByTaintManager
- Ready=False, ContainersNotReady, container running and unready, DeletionByTaintManager, overdue, looks lost
