#include "go_asm.h"
#include "textflag.h"

#define SYS_prctl 157
#define PR_SET_TIMERSLACK 29

// The kernel calls the handler, and restores all registers after it.
TEXT handler<>(SB), NOSPLIT|NOFRAME, $0
	MOVQ $SYS_prctl, AX
	MOVQ $PR_SET_TIMERSLACK, DI
	MOVQ $const_slack, SI
	SYSCALL
	MOVL $1, ·handled(SB)
	RET

// func handlerAddress() uintptr
TEXT ·handlerAddress(SB), NOSPLIT, $0-8
	LEAQ handler<>(SB), AX
	MOVQ AX, ret+0(FP)
	RET
