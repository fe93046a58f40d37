package next

// These errors are exported for the tests, which are in another package because
// they import the command.
var (
	ErrPlanChanged       = errPlanChanged
	ErrLearnerDiffers    = errLearnerDiffers
	ErrNoRoomForSnapshot = errNoRoomForSnapshot
	ErrPermissionDenied  = errPermissionDenied
)
