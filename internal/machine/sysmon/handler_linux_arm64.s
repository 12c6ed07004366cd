#include "go_asm.h"
#include "textflag.h"

#define SYS_prctl 167
#define PR_SET_TIMERSLACK 29

// The kernel calls the handler, and restores all registers after it.
TEXT handler<>(SB), NOSPLIT|NOFRAME, $0
	MOVD $SYS_prctl, R8
	MOVD $PR_SET_TIMERSLACK, R0
	MOVD $const_slack, R1
	SVC
	MOVD $1, R0
	MOVW R0, ·handled(SB)
	RET

// func handlerAddress() uintptr
TEXT ·handlerAddress(SB), NOSPLIT, $0-8
	MOVD $handler<>(SB), R0
	MOVD R0, ret+0(FP)
	RET
