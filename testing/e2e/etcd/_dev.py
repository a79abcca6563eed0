import sys, pair, differential, io, contextlib
pair.DIFFERENCES_MAX=10**6
orig=pair.Pair.compare; seen={}
def compare(self,name,protocol,request,e,a):
    if e==a: return orig(self,name,protocol,request,e,a)
    k=(name,protocol,str(e.get("message"))[:40] if isinstance(e,dict) else "")
    seen[k]=seen.get(k,0)+1
    with contextlib.redirect_stdout(io.StringIO() if seen[k]>(1 if k[2]!="None" and k[2] else 2) else sys.stdout): orig(self,name,protocol,request,e,a)
pair.Pair.compare=compare
try: sys.exit(differential.main())
finally: print(seen)
